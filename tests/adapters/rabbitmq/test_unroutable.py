"""Events that no queue is bound for, and the setting ``rabbitmq.unroutable``."""

import attrs
import pytest

from pragmatic_ddd.errors import EventPublishError
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_rabbitmq import TopologyMode
from tests.adapters.rabbitmq.application import an_application, record
from tests.support.shops.events import OrderPaid, OrderPlaced
from tests.support.shops.rabbitmq import a_config, a_stored_event, an_event_manager, an_order_paid
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rabbitmq")

DISCARDING = {"rabbitmq.unroutable": "discard"}


def test_by_default_the_error_names_the_setting(space):
    with an_event_manager(space.exchange) as events:
        with pytest.raises(EventPublishError, match=r"rabbitmq\.unroutable = discard"):
            events.publish(an_order_paid())
        (result,) = events.publish_many([a_stored_event()])

    assert "rabbitmq.unroutable = discard" in str(result)


def test_a_discarded_event_does_not_block_its_aggregate(space, tmp_path):
    placed, paid = OrderPlaced(aggregate_id="order-1"), []
    with an_application(space, tmp_path, settings=DISCARDING) as app:
        app.subscriber("packing", event_type=OrderPaid)(paid.append)

        with app:
            record(app, placed)
            record(app, an_order_paid())
            eventually(lambda: len(paid) == 1)

        assert "discarded" in str(app.store.find(placed.event_id))


def test_an_event_waits_for_the_first_start_of_the_applications_own_worker(space, tmp_path):
    event, paid = an_order_paid(), []
    settings = DISCARDING | {"outbox.backoff-base": "50ms", "outbox.poll-interval": "50ms"}
    with an_application(space, tmp_path, settings=settings) as app:
        app.subscriber("packing", event_type=OrderPaid)(paid.append)

        app.start(roles=["write"])
        try:
            record(app, event)
            eventually(lambda: "no queue is bound" in str(app.store.find(event.event_id)))
        finally:
            app.shutdown()

        assert "discarded" not in str(app.store.find(event.event_id))
        with app:
            eventually(lambda: len(paid) == 1)


def test_discarded_events_are_counted_and_logged_once_per_type(space, caplog):
    space.client.exchange(space.exchange)
    queue = space.queue(f"{space.exchange}-kept", "shop.order.kept")
    metrics = CountingMetrics()
    types = ["shop.order.paid", "shop.order.kept", "shop.order.paid", "shop.order.placed"]

    manager = attrs.evolve(an_event_manager(space.exchange, unroutable="discard"), metrics=metrics)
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
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert [text.split()[1] for text in warnings] == ["shop.order.paid", "shop.order.placed"]


def test_a_missing_exchange_is_still_an_error(space):
    manager = an_event_manager(space.exchange, unroutable="discard", topology=TopologyMode.TRUST)

    with manager, pytest.raises(EventPublishError, match="no exchange"):
        manager.publish(an_order_paid())


def test_an_event_with_a_known_subscriber_is_not_discarded(space):
    space.client.exchange(space.exchange)
    space.queue(space.group)  # without a binding
    manager = an_event_manager(
        space.exchange,
        unroutable="discard",
        topology=TopologyMode.TRUST,
        consumer_group=space.group,
    )
    manager.register_subscriber("packing", OrderPaid, print)

    with manager:
        with pytest.raises(EventPublishError, match="no queue is bound"):
            manager.publish(an_order_paid())
        with pytest.raises(EventPublishError, match="no queue is bound"):
            manager.publish(OrderPlaced(aggregate_id="order-1"), subscriber="billing")


def test_an_unknown_value_is_rejected():
    with pytest.raises(ValueError, match="unroutable = 'drop': must be one of fail, discard"):
        a_config(unroutable="drop")
