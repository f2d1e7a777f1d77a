"""Relay throughput to real brokers when a backlog has one aggregate, or ten, instead of many."""

import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

import attrs

from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox.relay.loop import OutboxRelay
from pragmatic_ddd.application.outbox.sending.ordered import publishes_runs
from pragmatic_ddd.ports import IEventManager
from tests.benchmarks.bare_client import bare_client
from tests.benchmarks.broker_process import measure_each, report
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import in_turn
from tests.benchmarks.topics import bench_topic, event_manager
from tests.support.costs.databases import BenchDatabase, bench_database
from tests.support.costs.fill import Rows, refill

_AGGREGATES = {"unique": None, "hot_10": 10, "hot_1": 1}
_ROWS = 10_000
_ROWS_WITHOUT_RUNS = {"unique": 5_000, "hot_10": 2_000, "hot_1": 1_000}  # about a second each


@attrs.frozen
class _CountsPublished(NoMetrics):
    """Reports the last confirmation. A wrapper around the publisher could hide its capabilities."""

    expected: int
    when_done: Callable[[], None]
    _count: Iterator[int] = attrs.field(factory=lambda: itertools.count(1))

    def published(self, *_: object) -> None:
        if next(self._count) == self.expected:
            self.when_done()

    def publish_failed(self, *_: object, counted: bool) -> None:
        if counted:  # the unsent rows then fail the benchmark, instead of a wait without end
            self.when_done()


def run(*, quick: bool) -> Findings:
    """Measure each broker with the outbox on PostgreSQL."""
    return measure_each(__name__, quick=quick)


def measure(name: str, *, quick: bool) -> Findings:
    """Measure one broker in this process."""
    with ExitStack() as stack:
        lane = stack.enter_context(bench_topic(name))
        events = event_manager(name, lane)
        if name == "rabbitmq":
            stack.enter_context(bare_client(name, lane.topic)[0])  # binds a queue
        stack.enter_context(events)
        database = stack.enter_context(bench_database("postgresql"))
        has_runs = publishes_runs(events)
        contenders = {}
        for key, aggregates in _AGGREGATES.items():
            rows = (_ROWS if has_runs else _ROWS_WITHOUT_RUNS[key]) // (5 if quick else 1)
            drain_rate(database, events, rows // 2, aggregates)  # warms up the broker
            contenders[key] = partial(drain_rate, database, events, rows, aggregates)
        measured = in_turn(contenders, rounds=6 if has_runs and not quick else 3)
    findings = Findings()
    for hot in ("hot_1", "hot_10"):
        findings.ratio(f"broker_{hot}_vs_unique.{name}", measured.ratio(hot, "unique"))
    findings.medians(f"events_per_second.{name}_by_aggregates", measured)
    return findings


def drain_rate(
    database: BenchDatabase, events: IEventManager, rows: int, aggregates: int | None
) -> float:
    """Fill the outbox, drain it with a relay and return the rows per second."""
    refill(database, Rows(count=rows, aggregates=aggregates))
    metrics = _CountsPublished(rows, lambda: relay.stop())  # noqa: PLW0108  # not created yet
    relay = OutboxRelay(store=database.store(), publisher=events, metrics=metrics)
    started = time.perf_counter()
    relay.run()
    rate = rows / (time.perf_counter() - started)
    database.check_all_sent()
    return rate


if __name__ == "__main__":
    report(measure)
