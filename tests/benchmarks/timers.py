"""How late and how fast timers fire, and what future timers cost the relay.

A running ``Application.service`` publishes to a no-op event manager. SQL fills the timer
table with copies of one timer that the library has stored. PostgreSQL must use this host's clock.
"""

import datetime as dt
import functools
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import sqlalchemy as sa

from pragmatic_ddd.ports import OutboxMessage, Receipt
from tests.benchmarks.drain import rate_of
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import in_turn, percentile
from tests.benchmarks.no_op_broker import NoOpBroker
from tests.benchmarks.subscribers import Effect, application, execute, own_schema
from tests.support.costs.databases import BenchDatabase, BenchError
from tests.support.costs.orders import OrderChanged
from tests.support.costs.publisher import RECEIPT

_RECEIPT = Receipt(RECEIPT)
_TIMEOUT_SECONDS = 300
_LEAD_SECONDS = 3  # to fill the table and start the application
_STEP_SECONDS = 0.01
_DAY_SECONDS = 86_400
_FILL = """
INSERT INTO durable_timer (owner_key, name, outbox, kind, message_id, aggregate_type, aggregate_id,
    event_type, event_version, payload, headers, created_at, due_at, fire_at)
SELECT md5(id), name, outbox, kind, new_id, aggregate_type, id, event_type, event_version,
    replace(replace(payload, message_id, new_id), aggregate_id, id), headers, created_at, due, due
FROM template, generate_series(0, {count} - 1) AS n, LATERAL (SELECT
    CAST(n AS text) AS id, to_timestamp({first} + n * {step}) AS due,
    lpad(to_hex(n), 8, '0') || substr(message_id, 9) AS new_id
) AS generated
"""


class _Publisher(NoOpBroker):
    """Confirms each message at once, and notes its aggregate and time."""

    def __init__(self, expected: int) -> None:
        super().__init__()
        self.expected, self.done = expected, threading.Event()
        self.calls: list[tuple[str, float]] = []

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        self.calls.append((message.aggregate_id, time.time()))
        if len(self.calls) >= self.expected:
            self.done.set()
        return _RECEIPT


def run(*, quick: bool) -> Findings:
    """Measure on PostgreSQL."""
    divisor = 10 if quick else 1
    findings = lateness(2_000 // divisor)
    findings.add(due_at_once(100_000 // divisor))
    findings.add(future(1_000_000 // divisor, rows=20_000 // divisor, rounds=3 if quick else 7))
    return findings


def lateness(count: int) -> Findings:
    with _database() as database:
        first = time.time() + _LEAD_SECONDS
        _fill(database, count, first=first, step=_STEP_SECONDS)
        published = _publish(database, count)
    late = [(at - first - int(n) * _STEP_SECONDS) * 1000 for n, at in published.items()]
    if min(late) < 0:
        raise BenchError(f"a timer fired {-min(late):.1f} ms early")
    findings = Findings()
    findings.figure("timer_lateness_p50_ms", percentile(late, 0.5))
    findings.figure("timer_lateness_p99_ms", percentile(late, 0.99))
    return findings


def due_at_once(count: int) -> Findings:
    with _database() as database:
        _fill(database, count, first=time.time(), step=0)
        started = time.time()
        published = max(_publish(database, count).values())
        with database.engine.connect() as connection:
            fired = connection.scalar(sa.select(sa.func.max(database.outbox.c.created_at)))
    findings = Findings()
    findings.rate("timers_per_second.fired", count / (fired.timestamp() - started))
    findings.rate("timers_per_second.published", count / (published - started))
    return findings


def future(count: int, *, rows: int, rounds: int) -> Findings:
    with _database() as empty, _database() as full:
        _fill(full, count, first=time.time() + _DAY_SECONDS, step=1)
        variants = {
            name: rate_of(functools.partial(_drain, database), database, rows)
            for name, database in {"empty": empty, "1m": full}.items()
        }
        measured = in_turn(variants, rounds=rounds)
    findings = Findings()
    findings.ratio("timers_1m_vs_empty", measured.ratio("1m", "empty"))
    findings.medians("events_per_second.timers", measured)
    return findings


@contextmanager
def _database() -> Iterator[BenchDatabase]:
    """Yield a schema with the application's empty tables, and one timer in ``template``."""
    with own_schema("postgresql") as engine:
        app, metadata = application(engine, roles=[])
        metadata.create_all(engine)
        event = OrderChanged(aggregate_id="template", step=0)
        with app, app.session() as session, session.begin():
            app.outbox.recorder(session).schedule_event(
                "bench.order", "template", event, name="expiry", after=dt.timedelta(days=1)
            )
        execute(engine, "CREATE TABLE template AS TABLE durable_timer", "TRUNCATE durable_timer")
        yield BenchDatabase(
            kind="postgresql",
            engine=engine,
            outbox=metadata.tables["outbox_message"],
            orders=Effect.__table__,
            synchronous=True,
        )


def _fill(database: BenchDatabase, count: int, *, first: float, step: float) -> None:
    insert = _FILL.format(count=count, first=first, step=step)
    execute(database.engine, "ANALYZE template", insert, "VACUUM ANALYZE durable_timer")


def _publish(database: BenchDatabase, count: int) -> dict[str, float]:
    """Run until this many aggregates have published one event each, and return their times."""
    publisher = _Publisher(count)
    app, _ = application(database.engine, event_manager=publisher)
    with app:
        publisher.done.wait(_TIMEOUT_SECONDS)
    times, calls = dict(publisher.calls), len(publisher.calls)
    if not count == calls == len(times):
        raise BenchError(f"expected {count} events, got {calls} of {len(times)} aggregates")
    database.check_all_sent()
    return times


def _drain(database: BenchDatabase, count: int) -> float:
    times = _publish(database, count).values()
    return max(times) - min(times)
