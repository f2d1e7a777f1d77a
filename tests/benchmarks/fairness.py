"""How long a small tenant waits behind another's import with ``fair_by``, and what that costs.

This process stores the deliveries, as a consumer does, and worker processes handle them.
``python -m tests.benchmarks.fairness`` runs it without stopping other servers.
"""

import datetime as dt
import json
import logging
import multiprocessing
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd_app import Application, DomainEvent, MessageContext, Retry
from pragmatic_ddd_app.wiring.format_record import STORED_FORMAT
from pragmatic_ddd_sqlalchemy import durable_tables
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from tests.benchmarks.findings import Findings
from tests.benchmarks.subscribers import execute, own_schema
from tests.support.costs.databases import BenchError

_WORKERS = 2
_CONCURRENCY = 2
_CALL_SECONDS = 0.05
_RETRY = Retry(first_delay=dt.timedelta(milliseconds=50))
_SAMPLES = 10
_STORE_BATCH = 1000
_LEASE = dt.timedelta(minutes=1)
_TIMEOUT_SECONDS = 600


class InvoiceIssued(DomainEvent, name="bench.invoice.issued"):
    pass


_Store = Callable[[Sequence[str]], None]  # takes aggregate ids of the form "tenant-number"


def run(*, quick: bool) -> Findings:
    """Measure on PostgreSQL and MariaDB."""
    findings = Findings()
    for database in ("postgresql", "mariadb"):
        findings.add(waits(database, backlog=10_000 if quick else 100_000))
        for name, events, seconds in (("instant", 2000, 0.0), ("50_ms", 400, _CALL_SECONDS)):
            for variant, fair_by in (("plain", None), ("fair", "tenant")):
                cost = cpu_seconds(database, events // (4 if quick else 1), seconds, fair_by)
                findings.figure(f"fairness.cpu_ms.{name}.{variant}.{database}", cost * 1000)
    return findings


def waits(database: str, *, backlog: int) -> Findings:
    """Count the calls that start between storing a small tenant's event and its successful call."""
    findings = Findings()
    with _deliveries(database) as (url, store), tempfile.TemporaryDirectory() as folder:
        log = _CallLog(Path(folder, "calls"))
        store([f"large-{number}" for number in range(backlog)])
        store(["early-0"])
        with _workers(url, log) as started_at:
            calls = log.calls_before("early-0", since=started_at)
            findings.figure(f"fairness.calls_at_start.{database}", calls)
            findings.rate(f"fairness.start_seconds.{database}", log.starts()[0].at - started_at)
            for key, tenant, attempt in (("calls", "small", 1), ("calls_with_retry", "failing", 2)):
                counts = []
                for number in range(_SAMPLES):
                    stored_at = time.monotonic()
                    store([aggregate_id := f"{tenant}-{number}"])
                    counts.append(log.calls_before(aggregate_id, since=stored_at, attempt=attempt))
                findings.figure(f"fairness.{key}.{database}", max(counts))
    return findings


def cpu_seconds(database: str, events: int, call_seconds: float, fair_by: str | None) -> float:
    """Return the CPU time per event of a worker that drains the backlog of ten tenants."""
    handled = []
    is_drained = threading.Event()

    def send(event: InvoiceIssued) -> None:
        time.sleep(call_seconds)
        handled.append(event.aggregate_id)
        if len(handled) >= events:
            is_drained.set()

    with _deliveries(database) as (url, store):
        store([f"tenant{number * 10 // events}-{number}" for number in range(events)])
        app = _application(url, send, fair_by)
        with app:
            before = time.process_time()
            is_drained.wait(_TIMEOUT_SECONDS)
            seconds = time.process_time() - before
        app.engine.dispose()
    if not len(handled) == len(set(handled)) == events:
        raise BenchError(f"expected {events} distinct events, got {len(handled)} calls")
    return seconds / events


@attrs.frozen
class _Start:
    at: float
    aggregate_id: str
    attempt: int


@attrs.frozen
class _CallLog:
    """The starts of the calls in all workers."""

    path: Path

    def append(self, start: _Start) -> None:
        with self.path.open("a") as file:
            file.write(json.dumps(attrs.astuple(start)) + "\n")

    def starts(self) -> list[_Start]:
        lines = self.path.read_text().split("\n")[:-1] if self.path.exists() else []
        return [_Start(*fields) for fields in sorted(map(json.loads, lines))]

    def calls_before(self, aggregate_id: str, *, since: float, attempt: int = 1) -> int:
        """Wait for an attempt, and return how many calls for other events have preceded it."""
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            others = 0
            for start in self.starts():
                if (start.aggregate_id, start.attempt) == (aggregate_id, attempt):
                    return others
                others += start.at >= since and start.aggregate_id != aggregate_id
            time.sleep(0.2)
        raise BenchError(f"{aggregate_id} was not handled within {_TIMEOUT_SECONDS} s")


def _application(
    url: sa.URL, handler: Callable[..., None], fair_by: str | None
) -> Application[sa.Engine]:
    engine = sa.create_engine(url)
    app = Application.service("shop", engine, metadata=sa.MetaData(), events=[InvoiceIssued])
    app.subscriber("mail", concurrency=_CONCURRENCY, retry=_RETRY, fair_by=fair_by)(handler)
    return app


@contextmanager
def _deliveries(database: str) -> Iterator[tuple[sa.URL, _Store]]:
    """Create the tables. Yield their URL, and a function that stores deliveries in them."""
    with own_schema(database) as engine:
        metadata = sa.MetaData()
        app = Application.service("shop", engine, metadata=metadata, events=[InvoiceIssued])
        metadata.create_all(engine)
        # A worker would take deliveries from before the first start for those of an earlier format.
        execute(engine, f"INSERT INTO outbox_format VALUES ('outbox_message', {STORED_FORMAT})")
        tables = durable_tables(metadata)
        transactions = DeliveryTransactions(engine, tables, _LEASE)
        deliveries = SqlAlchemyDeliveryStore(transactions, tables, app.service_name, _LEASE)
        deliveries.register([Registration(subscriber="mail", event_type=InvoiceIssued.event_type)])

        def received(aggregate_id: str) -> ReceivedEvent:
            event = InvoiceIssued(aggregate_id=aggregate_id)
            message = app.outbox.encoding.encode(event, aggregate_type="bench.invoice")
            headers = {"tenant": aggregate_id.partition("-")[0]}
            return ReceivedEvent(message=attrs.evolve(message, headers=headers))

        def store(aggregate_ids: Sequence[str]) -> None:
            for start in range(0, len(aggregate_ids), _STORE_BATCH):
                deliveries.store(list(map(received, aggregate_ids[start : start + _STORE_BATCH])))

        try:
            yield engine.url, store
        finally:
            transactions.close()


@contextmanager
def _workers(url: sa.URL, log: _CallLog) -> Iterator[float]:
    """Run the workers, and yield the time at which their processes were ready to start."""
    context = multiprocessing.get_context("spawn")
    ready = context.Barrier(_WORKERS + 1)
    processes = [context.Process(target=_work, args=(url, log, ready)) for _ in range(_WORKERS)]
    for process in processes:
        process.start()
    try:
        ready.wait(_TIMEOUT_SECONDS)
        yield time.monotonic()
    finally:
        for process in processes:
            process.kill()
            process.join()


def _work(url: sa.URL, log: _CallLog, ready: threading.Barrier) -> None:
    def send(event: InvoiceIssued, context: MessageContext) -> None:
        log.append(_Start(time.monotonic(), event.aggregate_id, context.attempt))
        time.sleep(_CALL_SECONDS)
        if context.headers["tenant"] == "failing" and context.attempt == 1:
            raise ConnectionError("the first attempt fails")

    logging.disable(logging.WARNING)  # the planned failures
    app = _application(url, send, "tenant")
    ready.wait(_TIMEOUT_SECONDS)
    app.run(roles="relay,consume")


if __name__ == "__main__":
    print(json.dumps(run(quick="--quick" in sys.argv).as_json(), indent=2))
