"""Drain rates of this library, txoutbox and faststream-outbox: ``make bench-peers``.

Each library drains the same payloads and headers from its own table on the same PostgreSQL server,
in batches of 200, to a publisher that only appends to a list. A round is timed from the start of
the relay until it has stopped after the last row. Then the order and the table are checked.

That is the part ``outbox``. The other parts are in ``whole_path/`` and ``jobs/``.
"""

import argparse
import asyncio
import json
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import AsyncExitStack, asynccontextmanager
from importlib.metadata import version
from pathlib import Path

import attrs
import sqlalchemy as sa
from faststream_outbox import OutboxBroker, make_outbox_table
from rich.console import Console
from sqlalchemy.ext.asyncio import create_async_engine
from txoutbox import Relay, RelayConfig
from txoutbox.adapters.postgres import PostgresStorage

from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.ports import OutboxMessage, Receipt
from tests.benchmarks.findings import Findings
from tests.benchmarks.jobs import comparison as jobs
from tests.benchmarks.measurement import Contender, in_turn
from tests.benchmarks.table import show
from tests.benchmarks.verification import check_delivered
from tests.benchmarks.whole_path import comparison as whole_path
from tests.support.costs.databases import BenchDatabase, BenchError, bench_database
from tests.support.costs.fill import Rows, refill
from tests.support.costs.publisher import NoPublisher

_REPORT = Path("build/bench-peers.json")
_PEERS = {
    "outbox": ("txoutbox", "faststream-outbox"),
    "whole_path": ("procrastinate", "pgqueuer"),
    "jobs": ("celery", "oban", "pgqueuer", "procrastinate"),
}
_DEFAULT_PARTS = ("outbox", "whole_path")
_BATCH = 200
_WARM_UP = 1_000
_TIMEOUT_SECONDS = 120
_ASYNCHRONOUS_COMMIT = {"server_settings": {"synchronous_commit": "off"}}
_WORKLOADS = {"unique": None, "hot_100": 100}


@attrs.frozen(kw_only=True)
class Library:
    """One outbox library.

    Attributes:
        drain: Publishes a number of rows, and returns their payloads.
        load: The statements that replace its rows with a copy of this library's.
        unsent: A query that counts the rows that are not recorded as sent.
    """

    drain: Callable[[int], list[bytes]]
    load: tuple[str, ...] = ()
    unsent: str


@attrs.define(eq=False)
class _Recorder(NoPublisher):
    payloads: list[bytes] = attrs.field(factory=list)

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        self.payloads.append(message.payload)
        return NoPublisher.publish_stored(self, message)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.peers")
    parser.add_argument("--quick", action="store_true", help="use less data")
    parser.add_argument(
        "parts", nargs="*", metavar="PART", help=f"{', '.join(_PEERS)} (default: all but jobs)"
    )
    _add_selection_options(parser)
    arguments = parser.parse_args()
    rows = 2_000 if arguments.quick else 20_000
    parts = {
        "outbox": lambda: measure(rows=rows, rounds=2 if arguments.quick else 3),
        "whole_path": lambda: whole_path.run(
            quick=arguments.quick,
            contenders=arguments.contenders,
            variants=arguments.variants,
            rounds=arguments.rounds,
        ),
        "jobs": lambda: jobs.run(
            quick=arguments.quick,
            contenders=arguments.contenders,
            variants=arguments.variants,
            workloads=arguments.workloads,
            rounds=arguments.rounds,
        ),
    }
    if unknown := set(arguments.parts) - parts.keys():
        parser.error(f"unknown part: {', '.join(sorted(unknown))}; expected {', '.join(parts)}")
    names = arguments.parts or _DEFAULT_PARTS
    _check_selection(parser, arguments, names)
    _REPORT.unlink(missing_ok=True)
    findings, versions = Findings(), {}
    for name in names:
        started = time.monotonic()
        found = parts[name]()
        show(name, found, time.monotonic() - started, Console(width=120))
        findings.add(found)
        versions |= {package: version(package) for package in _PEERS[name]}
    report = {"rows": rows, "versions": versions} | findings.as_json()
    _REPORT.write_text(json.dumps(report, indent=2) + "\n")
    print(f"written to {_REPORT}")


def _add_selection_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("options of the parts whole_path and jobs; see README.md")
    group.add_argument("--contenders", nargs="+", metavar="NAME")
    group.add_argument("--variants", nargs="+", metavar="NAME")
    group.add_argument("--workloads", nargs="+", choices=list(jobs.WORKLOADS), help="only for jobs")
    group.add_argument("--rounds", type=int, choices=range(1, 10))


def _check_selection(
    parser: argparse.ArgumentParser, arguments: argparse.Namespace, parts: Collection[str]
) -> None:
    for name, part in (("whole_path", whole_path), ("jobs", jobs)):
        if name not in parts:
            continue
        for option, known in (("contenders", part.CONTENDERS), ("variants", part.VARIANTS)):
            if unknown := set(getattr(arguments, option) or ()) - set(known):
                parser.error(
                    f"unknown {option} of {name}: {', '.join(sorted(unknown))}; "
                    f"expected {', '.join(known)}"
                )


def measure(*, rows: int, rounds: int) -> Findings:
    """Measure every library on both workloads."""
    with bench_database("postgresql") as database, asyncio.Runner() as runner:
        stack = AsyncExitStack()
        try:
            libraries = {"pragmatic_ddd": _ours(database)} | {
                name: runner.run(stack.enter_async_context(peer(database, runner.run)))
                for name, peer in (("txoutbox", _txoutbox), ("faststream_outbox", _faststream))
            }
            for library in libraries.values():
                _rate_of(library, database, _WARM_UP, None)()
            contenders = {
                f"{workload}.{name}": _rate_of(library, database, rows, aggregates)
                for workload, aggregates in _WORKLOADS.items()
                for name, library in libraries.items()
            }
            measured = in_turn(contenders, rounds=rounds)
        finally:
            runner.run(stack.aclose())
    findings = Findings()
    for peer in ("txoutbox", "faststream_outbox"):
        for workload in _WORKLOADS:
            ratio = measured.ratio(f"{workload}.pragmatic_ddd", f"{workload}.{peer}")
            findings.ratio(f"drain_vs_{peer}.{workload}", ratio)
    findings.medians("events_per_second.peers", measured)
    return findings


def _rate_of(
    library: Library, database: BenchDatabase, rows: int, aggregates: int | None
) -> Contender:
    def steps(numbers):
        return [(f"order-{number % (aggregates or rows)}", number) for number in numbers]

    def drain() -> float:
        refill(database, Rows(count=rows, aggregates=aggregates))
        with database.engine.connect() as connection:
            connection.execution_options(isolation_level="AUTOCOMMIT")
            for statement in library.load:
                connection.exec_driver_sql(statement)
            started = time.perf_counter()
            payloads = library.drain(rows)
            seconds = time.perf_counter() - started
            if left := connection.exec_driver_sql(library.unsent).scalar_one():
                raise BenchError(f"expected no unsent rows, got {left}: {library.unsent}")
        numbers = [json.loads(payload)["order_number"] for payload in payloads]
        check_delivered(steps(numbers), steps(range(1, rows + 1)))
        return rows / seconds

    return drain


def _ours(database: BenchDatabase) -> Library:
    """Use the default settings."""
    store = database.store()

    def drain(rows: int) -> list[bytes]:
        publisher = _Recorder(rows)
        relay = OutboxRelay(store=store, publisher=publisher)
        publisher.when_done = relay.stop
        relay.run()
        return publisher.payloads

    unsent = f"SELECT count(*) FROM {database.outbox.name} WHERE status <> 'SENT'"
    return Library(drain=drain, unsent=unsent)


_Run = Callable[[Awaitable[list[bytes]]], list[bytes]]


@asynccontextmanager
async def _txoutbox(database: BenchDatabase, run: _Run) -> AsyncIterator[Library]:
    """Keep strict ordering. Turn off the timer around each publish call, which our relay lacks."""
    table = f"bench_{secrets.token_hex(5)}_tx"
    url = database.engine.url.set(drivername="postgresql").render_as_string(hide_password=False)
    storage = await PostgresStorage.connect(url, table=table, **_ASYNCHRONOUS_COMMIT)
    config = RelayConfig(batch_size=_BATCH, publish_timeout=None)

    async def drain(rows: int) -> list[bytes]:
        payloads = []

        async def publish(message) -> None:
            payloads.append(message.payload)
            if len(payloads) == rows:
                relay.stop()

        relay = Relay(storage, publish, config=config)
        await asyncio.wait_for(relay.run(), _TIMEOUT_SECONDS)
        return payloads

    await storage.create_schema()
    try:
        yield Library(
            drain=lambda rows: run(drain(rows)),
            load=_copy(database, table, "topic, key", "'orders', aggregate_id"),
            unsent=f"SELECT count(*) FROM {table} WHERE status <> 'done'",
        )
    finally:
        await storage.pool.execute(f"DROP TABLE {table}")
        await storage.close()


@asynccontextmanager
async def _faststream(database: BenchDatabase, run: _Run) -> AsyncIterator[Library]:
    """Use one worker, which its documentation requires for order, and batched deletes.

    Logging, argument validation and JSON decoding are off, because the other two do none.
    """
    metadata = sa.MetaData()
    table = make_outbox_table(metadata, table_name=f"bench_{secrets.token_hex(5)}_fs")
    url = database.engine.url.set(drivername="postgresql+asyncpg")
    engine = create_async_engine(url, connect_args=_ASYNCHRONOUS_COMMIT)

    async def undecoded(message) -> bytes:
        return message.body

    async def drain(rows: int) -> list[bytes]:
        payloads, done = [], asyncio.Event()
        broker = OutboxBroker(
            engine, outbox_table=table, logger=None, apply_types=False, decoder=undecoded
        )

        @broker.subscriber(
            "orders",
            max_workers=1,
            fetch_batch_size=_BATCH,
            terminal_flush_batch_size=_BATCH,
            min_fetch_interval=0.001,  # also its wait while the worker's queue is full
        )
        async def publish(payload: bytes) -> None:
            payloads.append(payload)
            if len(payloads) == rows:
                done.set()

        await broker.start()
        try:
            await asyncio.wait_for(done.wait(), _TIMEOUT_SECONDS)
        finally:
            await broker.stop()
        return payloads

    metadata.create_all(database.engine)
    try:
        yield Library(
            drain=lambda rows: run(drain(rows)),
            load=_copy(database, table.name, "queue", "'orders'"),
            unsent=f"SELECT count(*) FROM {table.name}",
        )
    finally:
        await engine.dispose()
        metadata.drop_all(database.engine)


def _copy(database: BenchDatabase, table: str, columns: str, values: str) -> tuple[str, ...]:
    insert = (
        f"INSERT INTO {table} ({columns}, payload, headers) "
        f"SELECT {values}, convert_to(payload::text, 'UTF8'), headers::jsonb "
        f"FROM {database.outbox.name} ORDER BY id"
    )
    return f"TRUNCATE {table}", insert, f"VACUUM ANALYZE {table}"


if __name__ == "__main__":
    main()
