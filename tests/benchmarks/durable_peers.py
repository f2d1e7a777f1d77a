"""Durable subscribers compared with FastStream and procrastinate; see ``subscribers.py``.

Both peers read Kafka with FastStream in batches, and commit the offsets once per batch. Both apply
each event once, through a handwritten inbox in the handler's transaction.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, suppress
from typing import Any

import procrastinate
from anyio.from_thread import start_blocking_portal
from faststream import AckPolicy
from faststream.kafka import KafkaBroker
from sqlalchemy.orm import Session

from tests.benchmarks import durable
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import Contender, in_turn
from tests.benchmarks.subscribers import (
    BATCH_SIZE,
    CONCURRENCY,
    Effects,
    Rounds,
    Workload,
    execute,
    new_rounds,
    variant,
)
from tests.support import servers

_INBOX = "CREATE TABLE inbox (message_id text PRIMARY KEY, handled_at timestamptz DEFAULT now())"
_MARK = """INSERT INTO inbox (message_id) SELECT unnest(CAST(%(ids)s AS text[]))
ON CONFLICT DO NOTHING RETURNING message_id"""
_MARK_ONE = "INSERT INTO inbox (message_id) VALUES (%s) ON CONFLICT DO NOTHING"

_Body = dict[str, Any]


def run(*, quick: bool) -> Findings:
    """Measure from Kafka into PostgreSQL."""
    return measure(durable.workload(quick=quick), rounds=1 if quick else 3)


def measure(single: Workload, *, rounds: int) -> Findings:
    cases = {
        "single": (single, {}, ("faststream", "procrastinate")),
        "batch_100": (durable.for_batches(single), {"batch_size": BATCH_SIZE}, ("faststream",)),
        "slow_handler": (
            durable.for_slow_handler(single),
            {"concurrency": CONCURRENCY},
            ("procrastinate",),
        ),
    }
    findings = Findings()
    for case, (workload, options, peers) in cases.items():
        with ExitStack() as stack:
            variants = {"pragmatic_ddd": variant(stack, workload, **options)}
            variants |= {name: _peer(stack, name, workload, **options) for name in peers}
            measured = in_turn(variants, rounds=rounds)
        for name in peers:
            findings.ratio(f"durable_vs_{name}.{case}", measured.ratio("pragmatic_ddd", name))
        findings.medians(f"handled_per_second.peers.{case}", measured)
    return findings


def _peer(stack: ExitStack, name: str, workload: Workload, **options: int) -> Contender:
    running = {"faststream": _faststream, "procrastinate": _procrastinate}[name]
    rounds = new_rounds(stack, workload)
    execute(rounds.effects.engine, _INBOX)
    portal = stack.enter_context(start_blocking_portal())
    stack.enter_context(portal.wrap_async_context_manager(running(rounds, **options)))
    return rounds.warmed_up()


def _faststream(rounds: Rounds, batch_size: int = 1) -> AbstractAsyncContextManager[None]:
    def handle(bodies: list[_Body]) -> None:
        if batch_size > 1:
            _apply_batch(rounds.effects, bodies)
            return
        for body in bodies:
            _apply(rounds.effects, body)

    return _consuming(rounds, handle)


@asynccontextmanager
async def _procrastinate(rounds: Rounds, concurrency: int = 1) -> AsyncIterator[None]:
    """Defer each received batch with one statement. A lock per aggregate keeps the order."""
    # It runs tasks in the default executor, which is otherwise smaller than the concurrency.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(CONCURRENCY))
    url = rounds.effects.engine.url
    arguments = url.translate_connect_args(username="user", database="dbname") | dict(url.query)
    app = procrastinate.App(connector=procrastinate.PsycopgConnector(kwargs=arguments))

    @app.task(name="apply")
    def apply(body: _Body) -> None:
        _apply(rounds.effects, body)

    async def defer(bodies: list[_Body]) -> None:
        jobs = [
            apply.configure(lock=body["aggregate_id"]).make_new_job(body=body) for body in bodies
        ]
        await app.job_manager.batch_defer_jobs_async(jobs)

    async with app.open_async():
        await app.schema_manager.apply_schema_async()
        worker = asyncio.create_task(
            app.run_worker_async(
                concurrency=concurrency,
                install_signal_handlers=False,
                fetch_job_polling_interval=0.05,  # also its wait while all jobs are locked
            )
        )
        try:
            async with _consuming(rounds, defer):
                yield
        finally:
            worker.cancel()
            with suppress(asyncio.CancelledError):
                await worker


@asynccontextmanager
async def _consuming(rounds: Rounds, handler: Callable[..., object]) -> AsyncIterator[None]:
    broker = KafkaBroker(servers.kafka_bootstrap(), logger=None, apply_types=False)
    broker.subscriber(
        rounds.lane.topic,
        group_id=rounds.lane.group,
        auto_offset_reset="earliest",
        isolation_level="read_committed",
        ack_policy=AckPolicy.NACK_ON_ERROR,
        batch=True,
        max_records=BATCH_SIZE,
        batch_timeout_ms=20,  # also its wait after an empty poll
        fetch_max_wait_ms=20,  # a fetch for empty partitions delays that for the others
    )(handler)
    await broker.start()
    try:
        yield
    finally:
        await broker.stop()


def _apply(effects: Effects, body: _Body) -> None:
    with Session(effects.engine) as session, session.begin():
        if session.connection().exec_driver_sql(_MARK_ONE, (body["event_id"],)).rowcount:
            effects.apply(session, body["aggregate_id"], body["step"])


def _apply_batch(effects: Effects, bodies: Sequence[_Body]) -> None:
    by_id = {body["event_id"]: body for body in bodies}
    with Session(effects.engine) as session, session.begin():
        new = set(session.connection().exec_driver_sql(_MARK, {"ids": list(by_id)}).scalars())
        for message_id, body in by_id.items():
            if message_id in new:
                effects.apply(session, body["aggregate_id"], body["step"])
