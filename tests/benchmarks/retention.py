"""The rate at which a running relay purges, compared with the rate at which it sends."""

import datetime as dt
import time
from collections.abc import Callable
from contextlib import ExitStack

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_archive_table
from tests.benchmarks.drain import rate_of, relay_drains
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import Measured, in_turn
from tests.support.costs.databases import BenchDatabase, BenchError, bench_database
from tests.support.costs.fill import Rows, refill
from tests.support.costs.publisher import NoPublisher

_EXPIRED_SECONDS = 8 * 24 * 3600
_EXPIRED_PER_PENDING = 6  # more than a relay purges while it drains


@attrs.define(eq=False)
class _CountingStore(SqlAlchemyOutboxStore):
    purged: int = attrs.field(default=0, init=False)
    when_done: Callable[[], None] = attrs.field(default=lambda: None, init=False)

    def purge(self, *, older_than: dt.timedelta, batch_size: int = 1000) -> int:
        deleted = super().purge(older_than=older_than, batch_size=batch_size)
        self.purged += deleted
        if deleted < batch_size:
            self.when_done()
        return deleted


def run(*, quick: bool) -> Findings:
    """Measure on each database, with and without an archive."""
    rows, rounds = (5_000 if quick else 20_000), 3
    findings = Findings()
    for kind in ("postgresql", "mariadb", "sqlite"):
        with bench_database(kind) as database:
            measured, shares = _measure(database, rows, rounds)
        key = "purge_vs_drain" if kind == "postgresql" else f"purge_vs_drain_other.{kind}"
        findings.ratio(key, measured.ratio("purge", "drain"))
        findings.ratio(f"purge_vs_drain_other.{kind}_archive", measured.ratio("archive", "drain"))
        concurrent = Measured({"purged": shares, "drained": [1.0] * len(shares)})
        findings.ratio(f"purge_vs_drain_concurrent.{kind}", concurrent.ratio("purged", "drained"))
        findings.ratio(f"drain_while_purging_vs_alone.{kind}", measured.ratio("both", "drain"))
        findings.medians(f"retention_rows_per_second.{kind}", measured)
    return findings


def _measure(database: BenchDatabase, rows: int, rounds: int) -> tuple[Measured, list[float]]:
    shares: list[float] = []

    def purge(archive: sa.Table | None) -> float:
        count = 2 * rows
        refill(database, _expired(count))
        store = _CountingStore(database.engine, database.outbox, archive=archive)
        relay = OutboxRelay(store=store, publisher=NoPublisher(0))
        store.when_done = relay.stop
        seconds = _timed(relay)
        if store.purged != count:
            raise BenchError(f"{store.purged} rows were purged, expected {count}")
        return count / seconds

    def both() -> float:
        refill(database, _expired(_EXPIRED_PER_PENDING * rows), Rows(count=rows))
        store, publisher = _CountingStore(database.engine, database.outbox), NoPublisher(rows)
        relay = OutboxRelay(store=store, publisher=publisher)
        publisher.when_done = relay.stop
        seconds = _timed(relay)
        database.check_all_sent()
        shares.append(store.purged / rows)
        return rows / seconds

    def move() -> float:
        with ExitStack() as stack:
            archive = outbox_archive_table(sa.MetaData(), f"{database.outbox.name}_archive")
            archive.create(database.engine)
            stack.callback(archive.drop, database.engine)
            return purge(archive)

    contenders = {
        "drain": rate_of(relay_drains(database), database, rows),
        "purge": lambda: purge(None),
        "archive": move,
        "both": both,
    }
    return in_turn(contenders, rounds=rounds), shares


def _expired(count: int) -> Rows:
    return Rows(count=count, prefix="old", status="SENT", age_seconds=_EXPIRED_SECONDS)


def _timed(relay: OutboxRelay) -> float:
    started = time.perf_counter()
    relay.run()
    return time.perf_counter() - started
