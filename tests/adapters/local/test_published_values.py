"""In-process subscribers see an event as it was when it was published."""

import threading

import pytest

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.errors import EventPublishError
from pragmatic_ddd_local import InMemoryEventManager, ThreadPoolEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer


class Placed(DomainEvent, name="test.placed"):
    skus: list[str]


SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(Placed))


def test_changes_by_the_publisher_do_not_reach_subscribers():
    changed, seen, skus = threading.Event(), [], ["teapot"]
    manager = ThreadPoolEventManager(SERIALIZER)
    manager.register_subscriber("wait", Placed, lambda _: changed.wait(60))
    manager.register_subscriber("read", Placed, seen.append, depends_on=["wait"])
    with manager:
        manager.publish(Placed(aggregate_id="1", skus=skus))
        skus.clear()
        changed.set()

    assert seen[0].skus == ["teapot"]


def test_changes_by_a_subscriber_do_not_reach_the_next_one():
    seen, skus = [], ["teapot"]
    manager = InMemoryEventManager(SERIALIZER)
    manager.register_subscriber("clear", Placed, lambda event: event.skus.clear())
    manager.register_subscriber("read", Placed, seen.append)
    with manager:
        manager.publish(Placed(aggregate_id="1", skus=skus))
    skus.clear()

    assert seen[0].skus == manager.published[0].skus == ["teapot"]


def test_a_wrapped_async_condition_fails_instead_of_counting_as_true():
    async def never():
        return False

    seen = []
    manager = InMemoryEventManager(SERIALIZER)
    manager.register_subscriber("read", Placed, seen.append, condition=lambda _: never())
    with manager, pytest.raises(EventPublishError, match="condition must be a synchronous"):
        manager.publish(Placed(aggregate_id="1", skus=[]))

    assert seen == []
