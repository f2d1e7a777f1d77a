"""An event that no queue is bound for is discarded, and a command waits."""

import logging

import attrs
import pytest

from pragmatic_ddd import Job
from pragmatic_ddd.errors import EventPublishError, PartitionUnavailableError
from pragmatic_ddd.ports.message_headers import STORED_FOR
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
from pragmatic_ddd_app import enqueue
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_rabbitmq import TopologyMode
from tests.adapters.rabbitmq.application import an_application, record
from tests.support.shops.events import OrderPaid, OrderPlaced
from tests.support.shops.rabbitmq import a_stored_event, an_event_manager, an_order_paid
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rabbitmq")


class Charge(Job, name="unroutable.charge"):
    pass


@pytest.mark.parametrize("shares_topic", [False, True])
def test_own_subscribers_get_discarded_events(space, tmp_path, caplog, shares_topic):
    events, paid = [OrderPlaced(aggregate_id="order-1"), an_order_paid()], []
    with an_application(space, tmp_path) as app:
        topic = space.exchange if shares_topic else None
        app.subscriber("packing", event_type=OrderPaid, topic=topic)(paid.append)

        app.start(roles=["write"])  # so that no queue is bound yet
        try:
            for event in events:
                record(app, event)
            eventually(lambda: "discarded" in str(app.store.find(events[1].event_id)))
        finally:
            app.shutdown()
        with app:
            eventually(lambda: len(paid) == 1)

    assert not [entry for entry in caplog.records if entry.levelno >= logging.WARNING]


def test_a_command_waits_for_its_queue_without_using_attempts(space, tmp_path):
    command, other = Charge(aggregate_id="order-1"), an_order_paid()
    settings = {
        "event.topic.unroutable.charge": space.exchange,
        "outbox.max-attempts": 1,
        "outbox.backoff-base": "20ms",
        "outbox.poll-interval": "20ms",
    }
    with an_application(space, tmp_path, events=[Charge, OrderPaid], settings=settings) as app, app:
        with app.session() as session, session.begin():
            enqueue(session, command)
        record(app, other)
        eventually(lambda: "no queue is bound" in str(app.store.find(command.event_id)))
        eventually(lambda: "discarded" in str(app.store.find(other.event_id)))

        queue = space.queue(f"{space.exchange}-payments", Charge.event_type)
        assert app.wait_until_idle()

    assert len(space.client.messages(queue)) == 1


@pytest.mark.parametrize(
    "row",
    [
        {"aggregate_type": "newer.charge"},
        {"aggregate_type": TICK_AGGREGATE_TYPE},
        {"aggregate_type": "shop.checkout-saga", "headers": {STORED_FOR: "shop shop"}},
    ],
)
def test_a_command_that_the_sender_does_not_know_waits_too(space, row):
    message = a_stored_event(event_type="newer.charge", **row)

    with an_event_manager(space.exchange) as events:
        (result,) = events.publish_many([message])

    assert isinstance(result, PartitionUnavailableError)


def test_discarded_events_are_counted_and_logged_once_per_type(space, caplog):
    caplog.set_level(logging.INFO, "pragmatic_ddd")
    space.client.exchange(space.exchange)
    queue = space.queue(f"{space.exchange}-kept", "shop.order.kept")
    metrics = CountingMetrics()
    types = ["shop.order.paid", "shop.order.kept", "shop.order.paid", "shop.order.placed"]

    manager = attrs.evolve(an_event_manager(space.exchange), metrics=metrics)
    with manager:
        receipts = manager.publish_many(
            [a_stored_event(event_type=event_type) for event_type in types]
        )
        manager.publish(an_order_paid())

    is_discarded = [receipt.text.startswith("discarded") for receipt in receipts]
    assert is_discarded == [True, False, True, True]
    assert len(space.client.messages(queue)) == 1
    assert [
        metrics.count("event_discarded", event_type=event_type) for event_type in types[1:]
    ] == [0, 3, 1]
    logged = [entry.args[1] for entry in caplog.records if "discards" in entry.getMessage()]
    assert logged == ["shop.order.paid", "shop.order.placed"]


def test_a_missing_exchange_is_still_an_error(space):
    manager = an_event_manager(space.exchange, topology=TopologyMode.TRUST)

    with manager, pytest.raises(EventPublishError, match="no exchange"):
        manager.publish(an_order_paid())


def test_an_event_with_a_known_subscriber_is_not_discarded(space):
    space.client.exchange(space.exchange)
    space.queue(space.group)  # without a binding
    manager = an_event_manager(
        space.exchange,
        topology=TopologyMode.TRUST,
        consumer_group=space.group,
    )
    manager.register_subscriber("packing", OrderPaid, print)

    with manager:
        with pytest.raises(EventPublishError, match="no queue is bound"):
            manager.publish(an_order_paid())
        with pytest.raises(EventPublishError, match="no queue is bound"):
            manager.publish(OrderPlaced(aggregate_id="order-1"), subscriber="billing")
