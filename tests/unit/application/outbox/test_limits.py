"""Byte limits, the store timeout and retention, independent of the database."""

import threading
import types

import attrs

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher,
    EagerPoolConfig,
    OutboxRelay,
    OutboxRelayConfig,
)
from pragmatic_ddd.ports.outbox import current_store_call
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd.testing.faults import ScriptedPublisher, fails, waits_for
from pragmatic_ddd_local import CountingMetrics
from tests.support.outbox_builders import (
    DEADLINE,
    ConcurrentStore,
    a_message,
    eventually,
    push,
    sent_by,
)


def sized(name, size, of=None):
    return attrs.evolve(a_message(name, of=of or name), payload=b"1" * size)


def relay_over(store, settings):
    config = OutboxRelayConfig.bind(MappingConfigurationSource(settings))
    return OutboxRelay(
        store=store, publisher=ScriptedPublisher(), config=config, metrics=CountingMetrics()
    )


def test_prefetched_batches_have_the_byte_limit_too():
    store = ConcurrentStore()
    store.store([sized(str(number), 1 if number < 4 else 50) for number in range(12)])

    with relay_over(store, {"outbox.batch-size": "4", "outbox.batch-bytes": "100"}) as relay:
        eventually(lambda: relay.metrics.count("published") == 12)

    assert [rows for name, rows in store.calls if name == "mark_sent"] == [4, 2, 2, 2, 2]


def test_the_eager_queue_leaves_to_the_relay_what_exceeds_its_bytes():
    store, publisher, gate = ConcurrentStore(), ScriptedPublisher(), threading.Event()
    publisher.on("first", waits_for(gate))
    publisher.on("second", fails())
    pool, metrics = EagerPoolConfig(queue_bytes=100), CountingMetrics()
    with EagerOutboxPublisher(
        store=store, publisher=publisher, pool=pool, metrics=metrics
    ) as eager:
        push(eager, sized("first", 50, of="a"), sized("second", 50, of="a"))
        (rejected,) = push(eager, sized("rejected", 1))
        gate.set()
        assert eager.wait_until_idle(DEADLINE)
        push(eager, sized("later", 500))

    assert rejected.claim is None
    assert metrics.count("left_to_relay") == 1
    assert sent_by(publisher) == ["first", "later"]
    assert eager._queue._lanes.size_bytes == 0


def test_an_overdue_call_of_any_store_is_reported_and_gets_more_time_next(caplog):
    store, timeouts = ConcurrentStore(), []
    relay = relay_over(store, {"outbox.store-timeout": "50ms"})

    def hang_until_counted(_):
        timeouts.append(current_store_call.get().timeout.total_seconds())
        eventually(lambda: relay.metrics.count("relay_failed"))

    store.before = hang_until_counted
    relay.run_once()
    relay.run_once()

    assert "did not complete claim_pending within 0.05 s" in caplog.text
    assert "cannot be interrupted" in caplog.text
    assert timeouts == [0.05, 0.1]
    assert current_store_call.get() is None


def test_the_timeout_and_the_heartbeat_cover_the_internals_of_a_store():
    class Store(ConcurrentStore):
        internals = types.SimpleNamespace(copy_due=current_store_call.get)

    relay = relay_over(Store(), {"outbox.store-timeout": "5s"})

    call = relay._limited_store.internals.copy_due()

    assert call.timeout.total_seconds() == 5
    assert relay._heartbeat.store_calls.latest_at > 0


def test_run_maintenance_purges_everything_past_retention_each_time():
    clock = SettableClock()
    store = ConcurrentStore(clock)
    relay = relay_over(store, {"outbox.batch-size": "3000"})
    store.store([sized(str(number), 1) for number in range(2100)])
    relay.run_once()

    relay.run_maintenance()
    assert len(store.messages()) == 2100
    clock.advance(relay.config.retention)
    relay.run_maintenance()

    assert store.messages() == []
    assert relay.metrics.count("backlog") == 2
