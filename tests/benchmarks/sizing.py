"""Durable events on PostgreSQL: disk and WAL, and their cost while an old snapshot is open.

The transactions and handlers write nothing themselves, so all figures are the library's share.
``python -m tests.benchmarks.sizing`` runs these parts without stopping other servers.
"""

import argparse
import datetime as dt
import statistics
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import sqlalchemy as sa
from rich.console import Console
from sqlalchemy.orm import Session

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.ports.deliveries import ClaimRequest
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import durable_tables
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from tests.benchmarks.findings import Findings
from tests.benchmarks.table import show
from tests.services.port import Port
from tests.services.postgresql import PostgreSql
from tests.services.service import Service
from tests.support.costs.databases import BenchError
from tests.support.waiting import wait_for

_EVENT_NAME = "bench.order.noted"
_NOTE = "x" * 176  # makes a payload of 400 bytes
_TIMEOUT_SECONDS = 120
_LEASE = dt.timedelta(seconds=30)
_BULK_EVENTS = 100
_WARM_UP_CYCLES = 2
_MEASURED_CYCLES = 4
_WAL = "SELECT pg_current_wal_insert_lsn() - '0/0'"
_STORAGE = {
    "wal_bytes_per_event": _WAL,
    "disk_bytes_per_event": "SELECT sum(pg_total_relation_size(relid)) FROM pg_stat_user_tables",
    "outbox_bytes_per_event": "SELECT pg_total_relation_size('outbox_message')",
    "delivery_bytes_per_event": "SELECT pg_total_relation_size('durable_delivery')",
}
_BUFFERS = """
SELECT sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read) FROM pg_statio_user_tables
"""
_SHOP_SESSIONS = """
SELECT count(*) FROM pg_stat_activity
WHERE datname = current_database() AND application_name = 'shop'
"""


class OrderNoted(DomainEvent, name=_EVENT_NAME):
    note: str


class _Shop:
    """An application with default settings. Every event belongs to a new aggregate."""

    def __init__(self, url: sa.URL, subscribers: int) -> None:
        metadata = sa.MetaData()
        self.admin = sa.create_engine(url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)
        self.engine = sa.create_engine(url.update_query_dict({"application_name": "shop"}))
        self.tables = durable_tables(metadata)
        self.app = Application.service("shop", self.engine, metadata=metadata, events=[OrderNoted])
        self.subscribers = [f"subscriber-{number}" for number in range(subscribers)]
        self.events = 0
        self._commits = threading.Semaphore(0)
        for name in self.subscribers:
            self.app.subscriber(name)(self._handle)
        metadata.create_all(self.engine)
        for table in metadata.tables:  # the measurements vacuum at fixed points instead
            self.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = off)")

    def send(self, count: int = 1) -> None:
        """Commit events in one transaction, and wait until their handlers have committed."""
        with self.app.session() as session, session.begin():
            for _ in range(count):
                event = OrderNoted(aggregate_id=str(uuid.uuid4()), note=_NOTE)
                self.app.outbox.recorder(session).record("bench.order", event.aggregate_id, event)
        self.events += count
        for _ in range(count * len(self.subscribers)):
            if not self._commits.acquire(timeout=_TIMEOUT_SECONDS):
                raise BenchError(f"no handler committed within {_TIMEOUT_SECONDS} s")

    def execute(self, statement: str) -> None:
        with self.admin.connect() as connection:
            connection.exec_driver_sql(statement)

    def number(self, query: str) -> float:
        with self.admin.connect() as connection:
            return float(connection.exec_driver_sql(query).scalar_one())

    def buffers(self) -> float:
        """Return the page accesses so far. Closing the sessions makes them report theirs."""
        self.app.store.close()
        self.engine.dispose()
        wait_for(lambda: not self.number(_SHOP_SESSIONS), _TIMEOUT_SECONDS, "sessions to end")
        return self.number(_BUFFERS)

    def _handle(self, _event: OrderNoted, session: Session) -> None:
        session.connection()  # the delivery is then completed in this transaction
        sa.event.listen(session, "after_commit", lambda _: self._commits.release())


@contextmanager
def _private_server() -> Iterator[sa.URL]:
    """Start PostgreSQL, because all databases of a server share its WAL and its checkpoints."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)  # under root, the server runs as another user
        server = Service(PostgreSql(Path(folder), Port.free()))
        try:
            server.start()
            yield sa.make_url(server.url).set(drivername="postgresql+psycopg")
        finally:
            server.stop()


@contextmanager
def _new_shop(subscribers: int) -> Iterator[_Shop]:
    with _private_server() as url:
        shop = _Shop(url, subscribers)
        try:
            yield shop
        finally:
            shop.engine.dispose()
        done = shop.number("SELECT count(*) FROM durable_delivery WHERE status = 'DONE'")
        if done != shop.events * subscribers:
            raise BenchError(f"expected {shop.events * subscribers} DONE rows, got {done:g}")


def storage(*, quick: bool) -> Findings:
    """Measure the growth per live event, once new rows reuse the space that VACUUM has freed."""
    findings = Findings()
    cycle_events = 30 if quick else 250
    for subscribers in (1, 5):
        with _new_shop(subscribers) as shop, shop.app:
            before = _storage_after(shop, _WARM_UP_CYCLES, cycle_events)
            after = _storage_after(shop, _MEASURED_CYCLES, cycle_events)
            for name in _STORAGE:
                growth = (after[name] - before[name]) / (_MEASURED_CYCLES * cycle_events)
                findings.figure(f"{name}.subscribers_{subscribers}", round(growth))
            wal_bytes = statistics.median(_wal_after_checkpoint(shop) for _ in range(3))
            findings.figure(f"wal_bytes_after_checkpoint.subscribers_{subscribers}", wal_bytes)
            payload = shop.number("SELECT avg(octet_length(payload::text)) FROM outbox_message")
            findings.rate("payload_bytes", payload)
    return findings


def _storage_after(shop: _Shop, cycles: int, cycle_events: int) -> dict[str, float]:
    for _ in range(cycles):
        for _ in range(cycle_events):
            shop.send()
        shop.app.wait_until_idle()
        shop.execute("VACUUM outbox_message, durable_delivery, durable_queue")
    return {name: shop.number(query) for name, query in _STORAGE.items()}


def _wal_after_checkpoint(shop: _Shop) -> float:
    """Return the worst case, in which each page that an event changes is logged in full."""
    shop.execute("CHECKPOINT")
    before = shop.number(_WAL)
    shop.send()
    shop.app.wait_until_idle()
    return shop.number(_WAL) - before


def old_snapshot(*, quick: bool) -> Findings:
    """Measure while a snapshot keeps VACUUM from removing row versions, and after it has ended."""
    findings = Findings()
    samples = 20 if quick else 100
    with _new_shop(subscribers=1) as shop:
        with shop.admin.connect() as dump:
            dump.exec_driver_sql("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
            dump.exec_driver_sql("SELECT 1")  # takes the snapshot
            for events in (0, 2_000) if quick else (0, 2_000, 20_000):
                with shop.app:
                    while shop.events < events:
                        shop.send(min(_BULK_EVENTS, events - shop.events))
                findings.add(_costs(shop, f"after_{events}", samples))
            dump.exec_driver_sql("COMMIT")
        findings.add(_costs(shop, "ended", samples))
    return findings


def _costs(shop: _Shop, stage: str, samples: int) -> Findings:
    findings = Findings()
    shop.execute("VACUUM ANALYZE outbox_message, durable_delivery, durable_queue")
    for name, measure in (("idle_claim", _idle_claim_ms), ("live_event", _live_event_ms)):
        before = shop.buffers()
        findings.figure(f"old_snapshot.{name}_ms.{stage}", round(measure(shop, samples), 1))
        buffers = (shop.buffers() - before) / samples
        findings.figure(f"old_snapshot.{name}_buffers.{stage}", round(buffers))
    return findings


def _idle_claim_ms(shop: _Shop, samples: int) -> float:
    with shop.admin.connect() as connection:
        group = connection.scalar(sa.select(shop.tables.subscriptions.c.consumer_group))
    request = ClaimRequest(
        subscriber=shop.subscribers[0], dependencies={_EVENT_NAME: ()}, limit=100
    )
    with closing(DeliveryTransactions(shop.engine, shop.tables, _LEASE)) as transactions:
        store = SqlAlchemyDeliveryStore(transactions, shop.tables, group, _LEASE)
        return _median_ms(lambda: store.claim([request]), samples)


def _live_event_ms(shop: _Shop, samples: int) -> float:
    with shop.app:
        return _median_ms(shop.send, samples, interval_seconds=0.05)


def _median_ms(action: Callable[[], object], samples: int, interval_seconds: float = 0) -> float:
    durations = []
    for _ in range(samples):
        time.sleep(interval_seconds)
        started = time.perf_counter()
        action()
        durations.append(time.perf_counter() - started)
    return 1000 * statistics.median(durations)


def main() -> None:
    parts = {"storage": storage, "old_snapshot": old_snapshot}
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.sizing")
    parser.add_argument("--quick", action="store_true", help="use less data")
    parser.add_argument("part", choices=list(parts))
    arguments = parser.parse_args()
    started = time.monotonic()
    findings = parts[arguments.part](quick=arguments.quick)
    show(arguments.part, findings, time.monotonic() - started, Console(width=120))


if __name__ == "__main__":
    main()
