"""A worker also takes binary payloads from the outbox at its start."""

import functools

import pytest

from examples.msgpack_serializer import MessagePackSerializer
from pragmatic_ddd_orjson import EventTypeRegistry
from tests.adapters.app.runtime.absence.shop import DAY, Invoice
from tests.support.durable.service import Echo, Step

pytestmark = pytest.mark.service("redis")


def test_an_expired_binary_event_is_handled_before_a_later_one(shop):
    serializer = MessagePackSerializer(EventTypeRegistry(Step, Echo, Invoice))
    shop.app = functools.partial(shop.app, serializer=serializer)
    shop.send("a1")
    shop.work()
    shop.pass_time(DAY)
    shop.send("a2")
    shop.pass_time(10 * DAY)
    shop.expire()
    shop.send("a3")

    shop.work()

    assert shop.handled["ledger"] == ["a1", "a2", "a3"]
