"""A topic that is deleted and recreated while it is in use."""

import time

import pytest
from confluent_kafka.admin import AdminClient

from pragmatic_ddd.ports import Receipt
from tests.adapters.kafka.stage import Stage
from tests.support.shops.events import OrderPaid
from tests.support.shops.kafka import a_stored_event, an_event_manager, eventually

pytestmark = [pytest.mark.service("kafka"), pytest.mark.timeout(120)]

QUICKLY = ("topic.metadata.refresh.interval.ms=500",)


def delete(stage: Stage) -> None:
    admin = AdminClient({"bootstrap.servers": stage.topics.servers})
    for deleted in admin.delete_topics([stage.topic]).values():
        deleted.result()
    eventually(lambda: not stage.topics.exist(stage.topic))


def test_consuming_continues_after_a_topic_is_recreated(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    """Offsets restart, and the new record at offset 0 must not be taken for the old one."""

    def refuse_the_first(event: OrderPaid) -> None:
        if event.total == 0:
            raise ValueError("never")

    settings = {"consumer_group": stage.group, "max_attempts": 1, "client_settings": QUICKLY}
    events = an_event_manager(stage.topic, **settings)
    events.register_subscriber("stock", OrderPaid, stage.recorded.by("stock"))
    events.register_subscriber("picky", OrderPaid, refuse_the_first)
    stage.events = events
    with events:
        stage.publish(["order-1"], range(5))
        stage.recorded.wait_for(5)
        eventually(lambda: stage.committed() == 5)

        delete(stage)
        assert isinstance(events.publish_many([a_stored_event()])[0], Exception)
        stage.topics.create(stage.topic)

        def is_sent() -> bool:
            message = a_stored_event(payload=b'{"aggregate_id": "order-1", "total": 10}')
            return isinstance(events.publish_many([message])[0], Receipt)

        eventually(is_sent)
        stage.publish(["order-1"], range(11, 13))

        eventually(
            lambda: stage.recorded.numbers()["order-1"][5:] == [10, 11, 12],
            lambda: (stage.recorded.calls, caplog.text),
        )
        begun = time.monotonic()
        eventually(lambda: stage.committed() == 3, stage.committed)
        assert time.monotonic() - begun < 10
