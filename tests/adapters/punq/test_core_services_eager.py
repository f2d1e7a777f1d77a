"""The container's settings and metrics take effect in its eager publisher."""

import punq

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.outbox import EagerOutboxPublisher
from pragmatic_ddd.ports import (
    IConfigurationSource,
    IEventManager,
    IEventMetrics,
    IOutboxStore,
    OutboxMessage,
)
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_local import CountingMetrics, InMemoryOutboxStore
from pragmatic_ddd_punq import register_core_services


def test_a_commit_larger_than_the_configured_queue_is_counted_as_left_to_the_relay() -> None:
    store = InMemoryOutboxStore()
    metrics = CountingMetrics()
    settings = MappingConfigurationSource({"outbox.eager.queue-size": "1"})
    container = punq.Container()
    container.register(IOutboxStore, instance=store)
    container.register(IEventManager, instance=ScriptedPublisher())
    container.register(IEventMetrics, instance=metrics)
    container.register(IConfigurationSource, instance=settings)
    register_core_services(container)
    messages = [
        OutboxMessage(
            message_id=f"paid-{order_id}",
            aggregate_type="shop.order",
            aggregate_id=order_id,
            event_type="shop.order.paid",
            payload=b"{}",
        )
        for order_id in ("o1", "o2")
    ]

    with container.resolve(EagerOutboxPublisher) as eager:
        reservation = eager.reserve(len(messages))
        eager.announce(store.store(messages, reservation=reservation), reservation)

    assert reservation is None
    assert metrics.count("left_to_relay") == 2
