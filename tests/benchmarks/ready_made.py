"""``Application`` compared with wiring by hand, and the cost of its async path."""

import asyncio
import itertools
import statistics
import threading
import time
from contextlib import ExitStack

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.ports import Receipt
from pragmatic_ddd_app import Application
from tests.benchmarks.drain import rate_of
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import in_turn, percentile
from tests.benchmarks.no_op_broker import NoOpBroker
from tests.benchmarks.service_database import service_database
from tests.support.costs.databases import BenchError
from tests.support.costs.fill import Rows, refill
from tests.support.costs.orders import Order, OrderChanged, map_orders
from tests.support.costs.publisher import RECEIPT

_BLOCK = 5
_TICK_SECONDS = 0.001
_COMMITS_PER_SECOND = 100
_NO_POLLING = {"outbox.poll-interval": "1h"}
_RECEIPT = Receipt(RECEIPT)


class _Counter(NoOpBroker):
    """Confirms every message at once, and notes when the first and the last one came."""

    def __init__(self, expected=0):
        super().__init__()
        self.expected = expected
        self.first = 0.0
        self.last = 0.0
        self.done = threading.Event()

    def publish_stored(self, message):
        self.last = time.perf_counter()
        self.first = self.first or self.last
        self.expected -= 1
        if not self.expected:
            self.done.set()
        return _RECEIPT

    def seconds(self):
        if not self.done.wait(120):
            raise BenchError(f"{self.expected} messages were not published")
        return self.last - self.first


def run(*, quick):
    """Measure on PostgreSQL, with asyncpg for the async path."""
    findings = Findings()
    with ExitStack() as stack:
        database = stack.enter_context(service_database())
        stack.callback(map_orders(database.orders).dispose)
        runner = stack.enter_context(asyncio.Runner())
        _drain(findings, database, runner, rows=6_000 if quick else 20_000)
        _store(findings, database, runner, rounds=50 if quick else 250)
        runner.run(_lag(findings, database, seconds=2 if quick else 10))
    return findings


def _async_engine(database):
    return create_async_engine(
        database.engine.url.set(drivername="postgresql+asyncpg"),
        connect_args={"server_settings": {"synchronous_commit": "off"}},
    )


def _forget_destination(database):
    """Let the next sender use the outbox, although it is of another kind than the last."""
    with database.engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM outbox_destination")


def _application(engine, manager, **options):
    return Application.service(
        "shop",
        engine,
        metadata=sa.MetaData(),
        events=[OrderChanged],
        event_manager=manager,
        **options,
    )


def _drain(findings, database, runner, *, rows):
    def by_hand(count):
        counter = _Counter(count)
        _forget_destination(database)
        database.engine.dispose()  # an application starts with a new pool too
        with OutboxRelay(store=database.store(), publisher=counter):
            return counter.seconds()

    def application(count):
        counter = _Counter(count)
        _forget_destination(database)
        with _application(database.engine, counter):
            return counter.seconds()

    async def on_asyncpg(count):
        counter = _Counter(count)
        _forget_destination(database)
        async with _application(_async_engine(database), counter).lifespan():
            return await asyncio.to_thread(counter.seconds)

    measured = in_turn(
        {
            "by_hand": rate_of(by_hand, database, rows),
            "application": rate_of(application, database, rows),
            "application_async": rate_of(
                lambda count: runner.run(on_asyncpg(count)), database, rows
            ),
        },
        rounds=21,  # single rounds vary by 30%, and the target is within 5%
    )
    findings.ratio("application_vs_by_hand", measured.ratio("application", "by_hand"))
    findings.ratio("async_application_vs_by_hand", measured.ratio("application_async", "by_hand"))
    findings.medians("events_per_second.ready_made", measured)


def _new_orders(database, prefix, count):
    ids = [f"{prefix}-{number}" for number in range(count)]
    with database.engine.begin() as connection:
        rows = [{"id": aggregate_id, "version": 1, "steps": 0} for aggregate_id in ids]
        connection.execute(database.orders.insert(), rows)
    return iter(ids)


async def _without_event(engine, order_id):
    async with AsyncSession(engine) as session, session.begin():
        (await session.get_one(Order, order_id)).change()


async def _with_event(app, order_id):
    async with app.unit_of_work() as work:
        (await work.get(Order, order_id)).change_and_tell()
        await work.commit()


def _store(findings, database, runner, *, rounds):
    database.empty()
    _forget_destination(database)
    plain = _async_engine(database)
    stopped, running = (
        _application(_async_engine(database), _Counter(), settings=_NO_POLLING) for _ in range(2)
    )
    ids = _new_orders(database, "store", 3 * (_BLOCK + 1) * rounds)
    lifespans = [stopped.lifespan(roles=[]), running.lifespan()]

    async def block(transact, target):
        await transact(target, next(ids))
        started = time.perf_counter()
        for order_id in itertools.islice(ids, _BLOCK):
            await transact(target, order_id)
        return (time.perf_counter() - started) * 1000 / _BLOCK

    def timed(transact, target):
        def measure():
            milliseconds = runner.run(block(transact, target))
            if target is running and not running.wait_until_idle():
                raise BenchError("the eager publisher has not caught up")
            if target is stopped:
                with database.engine.begin() as connection:
                    connection.execute(database.outbox.delete())
            return milliseconds

        return measure

    with ExitStack() as stack:
        stack.callback(lambda: runner.run(plain.dispose()))
        for lifespan in lifespans:
            runner.run(lifespan.__aenter__())
            stack.callback(lambda started=lifespan: runner.run(started.__aexit__(None, None, None)))
        measured = in_turn(
            {
                "without": timed(_without_event, plain),
                "event": timed(_with_event, stopped),
                "event_with_eager": timed(_with_event, running),
            },
            rounds=rounds,
        )
    findings.ratio("async_store_overhead", measured.ratio("event", "without"))
    findings.ratio("async_store_overhead_with_eager", measured.ratio("event_with_eager", "without"))
    findings.medians("ms_per_transaction.asyncpg", measured)


async def _lag(findings, database, *, seconds):
    count = seconds * _COMMITS_PER_SECOND
    ids = _new_orders(database, "lag", 2 * count)

    async def steadily(transact, target):
        started = time.perf_counter()
        for number, order_id in enumerate(itertools.islice(ids, count)):
            await asyncio.sleep(started + number / _COMMITS_PER_SECOND - time.perf_counter())
            await transact(target, order_id)

    async def note(key, load):
        lags, task = [], asyncio.ensure_future(load)
        while not task.done():
            started = time.perf_counter()
            await asyncio.sleep(_TICK_SECONDS)
            lags.append((time.perf_counter() - started - _TICK_SECONDS) * 1000)
        await task
        findings.figure(f"loop_lag_p99_ms.{key}", percentile(lags, 0.99))
        findings.rate(f"loop_lag_p50_ms.{key}", statistics.median(lags))

    await note("idle", asyncio.sleep(seconds))
    plain = _async_engine(database)
    await note("commits_without_outbox", steadily(_without_event, plain))
    await plain.dispose()

    counter = _Counter(seconds * 10_000)
    refill(database, Rows(count=counter.expected))
    async with _application(_async_engine(database), counter).lifespan():
        await note("drain", asyncio.to_thread(counter.seconds))

    # Last, because the subscriber stays registered in the database.
    database.empty()
    _forget_destination(database)
    app, handled = _application(_async_engine(database), None), []

    @app.subscriber("count")
    async def handle(event: OrderChanged):
        handled.append(event.event_id)

    async with app.lifespan():
        await note("commits", steadily(_with_event, app))
        await asyncio.to_thread(app.wait_until_idle)
    if len(handled) != count:
        raise BenchError(f"{len(handled)} of {count} events were handled")
