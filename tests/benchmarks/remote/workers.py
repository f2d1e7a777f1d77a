"""How fast 1, 2 and 4 worker processes drain a backlog from a distant database."""

import datetime as dt
import functools
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import attrs
import sqlalchemy as sa

from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import Measured, in_turn
from tests.benchmarks.remote import shop
from tests.benchmarks.remote.distance import PROCESSES, distant_database
from tests.benchmarks.verification import check_delivered
from tests.support.waiting import wait_for

_PROCESS_COUNTS = (1, 2, 4)
_TIMEOUT_SECONDS = 120


@attrs.frozen
class _Workload:
    """A subscriber's options, and a backlog that takes each process a few seconds."""

    options: Mapping[str, int]
    events_per_process: int


_WORKLOADS = {
    "default": _Workload({}, 30),
    "concurrency_8": _Workload({"concurrency": 8}, 160),
    "batch_100": _Workload({"batch_size": 100}, 1200),
}


def run(delay_seconds: float, *, rounds: int) -> Findings:
    """Measure the rates, and each one's efficiency: its share of a linear gain."""
    findings = Findings()
    for name, workload in _WORKLOADS.items():
        contenders = {
            str(count): functools.partial(_drain_rate, workload, count, delay_seconds)
            for count in _PROCESS_COUNTS
        }
        rates = in_turn(contenders, rounds=rounds)
        findings.medians(f"remote.events_per_second.{name}", rates)
        rates_per_process = Measured(
            {count: [rate / int(count) for rate in rates.values[count]] for count in contenders}
        )
        for count in _PROCESS_COUNTS[1:]:
            efficiency = rates_per_process.ratio(str(count), to="1")
            findings.ratio(f"remote.efficiency.{name}.{count}", efficiency)
    return findings


def _drain_rate(workload: _Workload, process_count: int, delay_seconds: float) -> float:
    """Commit a backlog while the workers idle, so that their starts are not timed."""
    order_ids = [f"order-{n}" for n in range(workload.events_per_process * process_count)]
    with shop.new_database() as engine, distant_database(engine.url, delay_seconds) as url:

        def is_drained() -> bool:
            time.sleep(0.2)  # leave the cores to the workers
            with engine.connect() as connection:
                handled = connection.scalar(sa.select(sa.func.count()).select_from(shop.ledger))
            return handled >= len(order_ids)

        with _running_workers(url, workload.options, process_count):
            writer = shop.service(engine, roles=[], settings={"outbox.notify": True})
            with writer:
                writer.execute(shop.place_orders, order_ids)
                wait_for(is_drained, _TIMEOUT_SECONDS, "the backlog to be handled")
        with engine.connect() as connection:
            entries = connection.execute(shop.ledger.select().order_by("handled_at")).all()
    delivered = [(entry.aggregate_id, entry.step) for entry in entries]
    check_delivered(delivered, [(order_id, 1) for order_id in order_ids])
    return _steady_rate([entry.handled_at for entry in entries])


def _steady_rate(times: Sequence[dt.datetime]) -> float:
    """Omit the first and the last fifth, in which some workers have nothing to do."""
    margin = len(times) // 5
    steady = times[margin : len(times) - margin + 1]
    return (len(steady) - 1) / (steady[-1] - steady[0]).total_seconds()


@contextmanager
def _running_workers(url: sa.URL, options: Mapping[str, int], count: int) -> Iterator[None]:
    started = PROCESSES.Barrier(count + 1)
    processes = [
        PROCESSES.Process(target=_work, args=(url, options, started)) for _ in range(count)
    ]
    for process in processes:
        process.start()
    try:
        started.wait(_TIMEOUT_SECONDS)
        yield
    finally:
        for process in processes:
            process.kill()
            process.join()


def _work(url: sa.URL, options: Mapping[str, int], started: threading.Barrier) -> None:
    app = shop.service(sa.create_engine(url, pool_size=8, max_overflow=4))
    handler = shop.book_batch if "batch_size" in options else shop.book
    app.subscriber("ledger", **options)(handler)
    app.start(roles="relay,consume")
    started.wait(_TIMEOUT_SECONDS)
    threading.Event().wait()
