"""Metrics that raise are logged, and change nothing else."""

import ast
from pathlib import Path

import pytest

import pragmatic_ddd
from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox import EagerOutboxPublisher, OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.ports import IEventMetrics, OutboxStatus
from pragmatic_ddd.testing.faults import ScriptedPublisher, rejects
from pragmatic_ddd_local import InMemoryEventManager, InMemoryOutboxStore
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.outbox_builders import a_message, push, seconds, status

# The backlog has a maintenance task of its own, which handles its errors.
COUNTERS = IEventMetrics.__abstractmethods__ - {"backlog"}


class MeterRead(DomainEvent, name="metrics.meter.read"):
    pass


@pytest.fixture
def metrics(monkeypatch):
    def fail(*_arguments, **_labels):
        raise RuntimeError("the metrics agent is down")

    for name in COUNTERS:
        monkeypatch.setattr(NoMetrics, name, fail)
    return NoMetrics()


def test_the_eager_publisher_still_wakes_the_relay(metrics, caplog):
    wake_ups = []
    eager = EagerOutboxPublisher(
        store=InMemoryOutboxStore(),
        publisher=ScriptedPublisher(longest_call=seconds(1)),
        metrics=metrics,
        wake_relay=lambda: wake_ups.append("woken"),
    )
    eager.shutdown()

    push(eager, a_message())

    assert wake_ups == ["woken"]
    assert caplog.messages == ["failed to record metrics"]


def test_the_relay_still_records_every_result_and_logs_a_dead_letter(metrics, caplog):
    store = InMemoryOutboxStore()
    store.store([a_message("accepted", of="1"), a_message("rejected", of="2")])
    publisher = ScriptedPublisher(longest_call=seconds(1))
    publisher.on("rejected", rejects())
    config = OutboxRelayConfig(max_attempts=1)

    OutboxRelay(store=store, publisher=publisher, config=config, metrics=metrics).run_once()

    assert status(store, "accepted") is OutboxStatus.SENT
    assert status(store, "rejected") is OutboxStatus.FAILED
    assert "message rejected (shop.order.paid) of shop.order 2 is FAILED" in caplog.text


def test_a_direct_publication_still_reaches_every_subscriber(metrics):
    calls = []
    serializer = OrjsonEventSerializer(EventTypeRegistry(MeterRead))
    events = InMemoryEventManager(serializer, metrics=metrics)
    events.register_subscriber("billing", MeterRead, lambda _: calls.append("billing"))
    events.register_subscriber("archive", MeterRead, lambda _: calls.append("archive"))

    with events:
        events.publish(MeterRead(aggregate_id="1"))

    assert sorted(calls) == ["archive", "billing"]


def test_the_library_calls_no_counter_except_through_record_metric():
    core = Path(pragmatic_ddd.__file__).parent
    paths = [*(core / "application").rglob("*.py"), *(core.parent / "adapters").rglob("*.py")]
    sources = {path: path.read_text(encoding="utf-8") for path in paths}

    direct_calls = [
        f"{path}:{node.lineno}"
        for path, source in sources.items()
        if "metrics." in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr in COUNTERS
        and ast.unparse(node.func.value).endswith("metrics")
    ]

    assert direct_calls == []
