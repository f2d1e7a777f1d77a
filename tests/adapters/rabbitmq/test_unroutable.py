"""Events that no queue is bound for, and the setting ``rabbitmq.unroutable``."""

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import EventPublishError
from pragmatic_ddd_app import Application
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_rabbitmq import TopologyMode
from tests.adapters.rabbitmq.shop import (
    OrderPaid,
    OrderPlaced,
    a_config,
    a_stored_event,
    an_event_manager,
    an_order_paid,
)
from tests.adapters.rabbitmq.waiting import wait_until

pytestmark = pytest.mark.service("rabbitmq")


def test_by_default_the_error_names_the_setting(space):
    with an_event_manager(space.exchange) as events:
        with pytest.raises(EventPublishError, match=r"rabbitmq\.unroutable = discard"):
            events.publish(an_order_paid())
        (result,) = events.publish_many([a_stored_event()])

    assert "rabbitmq.unroutable = discard" in str(result)


def test_a_discarded_event_does_not_block_its_aggregate(space, tmp_path):
    engine, metadata, paid = sa.create_engine(f"sqlite:///{tmp_path}/a.db"), sa.MetaData(), []
    app = Application(
        engine,
        metadata=metadata,
        events=[OrderPlaced, OrderPaid],
        broker=space.client.url,
        topic=space.exchange,
        group=space.group,
        settings={"rabbitmq.unroutable": "discard"},
    )
    metadata.create_all(engine)
    app.subscriber("packing", event_type=OrderPaid)(paid.append)
    placed = OrderPlaced(aggregate_id="order-1")

    with app:
        for event in (placed, an_order_paid()):
            with app.session() as session, session.begin():
                app.outbox.recorder(session).record("shop.order", "order-1", event)
        wait_until(lambda: len(paid) == 1)

    assert "discarded" in str(app.store.find(placed.event_id))
    engine.dispose()


def test_discarded_events_are_counted_and_logged_once_per_type(space, caplog):
    space.client.exchange(space.exchange)
    queue = space.queue(f"{space.exchange}-kept", "shop.order.kept")
    metrics = CountingMetrics()
    types = ["shop.order.paid", "shop.order.kept", "shop.order.paid", "shop.order.placed"]

    manager = attrs.evolve(an_event_manager(space.exchange, unroutable="discard"), metrics=metrics)
    with manager:
        receipts = manager.publish_many([a_stored_event(event_type=one) for one in types])
        manager.publish(an_order_paid())

    assert [one.text.startswith("discarded") for one in receipts] == [True, False, True, True]
    assert len(space.client.messages(queue)) == 1
    assert [metrics.count("event_discarded", event_type=one) for one in types[1:]] == [0, 3, 1]
    warnings = [one.getMessage() for one in caplog.records if one.levelname == "WARNING"]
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
