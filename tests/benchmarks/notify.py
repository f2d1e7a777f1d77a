"""What LISTEN/NOTIFY gains in latency with a separate relay, and what it costs the writers."""

import contextlib
import datetime as dt
import functools
import multiprocessing
import random
import secrets
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.ports import OutboxMessage, Receipt
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import in_turn, percentile
from tests.support.costs.databases import BenchError, bench_database, engine_of
from tests.support.costs.publisher import NoPublisher

_KIND = "postgresql"
_POLLING = OutboxRelayConfig(poll_interval=dt.timedelta(seconds=1))
_EVENTS_PER_SECOND = 20
_WARM_UP = 10
_WRITERS = 4
_PATIENCE_SECONDS = 60
_SPAWN = multiprocessing.get_context("spawn")


@attrs.define(eq=False)
class Timing(NoPublisher):
    """Notes when each message is published, on a clock that all processes share."""

    times: dict[str, float] = attrs.field(factory=dict)

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        self.times[message.message_id] = time.monotonic()
        return super().publish_stored(message)


def run(*, quick: bool) -> Findings:
    """Measure on PostgreSQL."""
    findings = latency(events=100 if quick else 500)
    findings.add(commit_cost(rounds=3 if quick else 9, seconds=1.0))
    return findings


def latency(*, events: int) -> Findings:
    """Measure from just before the COMMIT to the publish, for events at random times."""
    findings = Findings()
    poll, notify = (_latencies(events, notify=enabled) for enabled in (False, True))
    for name, share in (("p50", 0.5), ("p99", 0.99)):
        polled, notified = percentile(poll, share), percentile(notify, share)
        findings.figure(f"notify_vs_poll_{name}", notified / polled)
        findings.rate(f"commit_to_publish_ms.poll.{name}", 1000 * polled)
        findings.rate(f"commit_to_publish_ms.notify.{name}", 1000 * notified)
    return findings


def _latencies(events: int, *, notify: bool) -> list[float]:
    with (
        bench_database(_KIND) as database,
        ProcessPoolExecutor(1, mp_context=_SPAWN) as processes,
        _store(database.outbox.name, notify=notify) as store,
    ):
        seconds = _PATIENCE_SECONDS + 2 * events / _EVENTS_PER_SECOND
        relay = processes.submit(_relay, store.table.name, _WARM_UP + events, seconds, notify)
        for _ in range(_WARM_UP):
            _commit(store)
        while database.unsent() and not relay.done():
            time.sleep(0.05)
        committed: dict[str, float] = {}
        for _ in range(events):
            time.sleep(random.expovariate(_EVENTS_PER_SECOND))
            committed.update([_commit(store)])
        published = relay.result()
    if missing := committed.keys() - published.keys():
        raise BenchError(f"{len(missing)} of {events} events were not published")
    return [published[message_id] - at for message_id, at in committed.items()]


def _relay(outbox: str, events: int, seconds: float, notify: bool) -> dict[str, float]:
    publisher, end = Timing(expected=events), time.monotonic() + seconds
    with (
        _store(outbox, notify=notify) as store,
        OutboxRelay(store=store, publisher=publisher, config=_POLLING),
    ):
        while publisher.expected > 0 and time.monotonic() < end:
            time.sleep(0.1)
    return publisher.times


def commit_cost(*, rounds: int, seconds: float) -> Findings:
    """Measure writers that commit one event each, as fast as they can, while one process listens.

    For comparison, ``inside`` sends NOTIFY in the writer's own transaction.
    """
    findings = Findings()
    with (
        bench_database(_KIND) as database,
        ProcessPoolExecutor(_WRITERS, mp_context=_SPAWN) as processes,
        _store(database.outbox.name, notify=True) as listener,
        listener.listening(lambda: None),
    ):

        def rate(variant: str, *, synchronous: bool) -> float:
            database.empty()
            start = time.monotonic() + 0.3
            write = functools.partial(
                _write, database.outbox.name, variant, start, seconds, synchronous=synchronous
            )
            writers = [processes.submit(write) for _ in range(_WRITERS)]
            return sum(writer.result() for writer in writers)

        rate("notify", synchronous=False)  # starts the processes
        for suffix, synchronous in (("", False), ("_synchronous", True)):
            measured = in_turn(
                {
                    variant: functools.partial(rate, variant, synchronous=synchronous)
                    for variant in ("without", "notify", "inside")
                },
                rounds=rounds,
            )
            findings.ratio(f"notify_commits_vs_none{suffix}", measured.ratio("notify", "without"))
            findings.ratio(f"notify_inside_vs_none{suffix}", measured.ratio("inside", "without"))
            findings.medians(f"commits_per_second{suffix}", measured)
    return findings


def _write(outbox: str, variant: str, start: float, seconds: float, *, synchronous: bool) -> float:
    """Return one writer's commits per second."""
    inside = f"SELECT pg_notify('outbox_' || '{outbox}'::regclass::oid, '')"
    with _store(outbox, notify=variant == "notify", synchronous=synchronous) as store:
        for _ in range(_WARM_UP):
            _commit(store)
        time.sleep(max(0.0, start - time.monotonic()))
        commits, started = 0, time.monotonic()
        while (took := time.monotonic() - started) < seconds:
            _commit(store, inside if variant == "inside" else None)
            commits += 1
        return commits / took


def _commit(store: SqlAlchemyOutboxStore, statement: str | None = None) -> tuple[str, float]:
    """Store an event, and return its id and the time before the COMMIT."""
    message_id = secrets.token_hex(16)
    with store.engine.begin() as connection:
        store.store_in(connection, [a_message(message_id, of=message_id)])
        if statement is not None:
            connection.exec_driver_sql(statement)
        return message_id, time.monotonic()


@contextlib.contextmanager
def _store(
    outbox: str, *, notify: bool, synchronous: bool = False
) -> Iterator[SqlAlchemyOutboxStore]:
    engine = engine_of(_KIND, folder=Path(tempfile.gettempdir()), synchronous=synchronous)
    table = outbox_table(sa.MetaData(), outbox)
    store = SqlAlchemyOutboxStore(engine, table, separate_pool=True, notify=notify)
    try:
        yield store
    finally:
        store.close()
        engine.dispose()
