"""A handler's exceptions and context variables do not affect the process or the next event."""

import asyncio
import contextvars
import datetime as dt
import signal
import sys

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.application.event_origin import origin_of
from pragmatic_ddd.application.inbox import once
from pragmatic_ddd.application.launch.main_loop import run_main
from pragmatic_ddd_app import Retry
from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox, inbox_table
from tests.adapters.app.shop import (
    QUICK_RETRY,
    Order,
    Paid,
    Shipped,
    an_app,
    column,
    database,
)
from tests.support.waiting import eventually

_tenant = contextvars.ContextVar("tenant", default="none")
_ONCE = Retry(attempts=1)
_ERRORS = [
    SystemExit(2),
    KeyboardInterrupt(),
    asyncio.CancelledError(),
    GeneratorExit(),
    StopIteration(),
    BaseExceptionGroup("group", [SystemExit()]),
]


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


def as_async(engine):
    return create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))


def an_inbox(app):
    table = inbox_table(sa.MetaData())
    table.create(app.engine)
    return SqlAlchemyInbox(app.session, table)


async def deliver(app, *orders):
    def store(session):
        session.add_all(orders)
        session.commit()

    async with app.lifespan():
        session = app.session()
        if hasattr(session, "run_sync"):
            async with session:
                await session.run_sync(store)
        else:
            with session:
                store(session)
        async with asyncio.timeout(30):  # in short waits, because a cancellation waits for one
            while not await asyncio.to_thread(app.wait_until_idle, dt.timedelta(seconds=0.2)):
                pass


@pytest.mark.parametrize("place", ["handler", "condition", "transaction"])
def test_any_exception_of_a_coroutine_is_an_ordinary_failure(engine, place):
    app = an_app(as_async(engine) if place == "transaction" else engine)

    async def fail(event: Paid):
        await asyncio.sleep(0)
        raise _ERRORS[event.cents]

    async def fail_in_transaction(event: Paid, session: AsyncSession):
        await session.get(Order, event.cents)
        await fail(event)

    if place == "condition":
        app.subscriber("fail", event_type=Paid, condition=fail, retry=_ONCE)(lambda _: None)
    else:
        app.subscriber("fail", retry=_ONCE)(fail if place == "handler" else fail_in_transaction)

    # A stand-in for a server's handler: with Python's own, KeyboardInterrupt may be a real Ctrl-C.
    previous = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        asyncio.run(deliver(app, *(Order(id=n).pay(n) for n in range(len(_ERRORS)))))
    finally:
        signal.signal(signal.SIGINT, previous)

    query = "SELECT last_error FROM durable_delivery WHERE status = 'FAILED' ORDER BY aggregate_id"
    for error, text in zip(_ERRORS, column(engine, query), strict=True):
        assert type(error).__name__ in text
    assert column(engine, "SELECT attempts FROM durable_delivery") == [1] * len(_ERRORS)


def test_exit_in_a_task_of_a_handler_does_not_stop_the_loop_of_run(engine):
    app, calls = an_app(engine), []

    async def convert():
        calls.append(None)
        if len(calls) == 1:
            sys.exit(2)

    @app.subscriber("convert", retry=QUICK_RETRY)
    async def handle(_: Paid):
        await asyncio.gather(convert())

    run_main(deliver(app, Order(id=1).pay(1)))

    assert len(calls) == 2


@pytest.mark.parametrize(
    ("handler", "expected"),
    [(signal.default_int_handler, KeyboardInterrupt), (lambda *_: sys.exit(), SystemExit)],
    ids=["default", "custom"],
)
def test_signal_during_an_async_handler_still_stops_the_loop(engine, handler, expected):
    app, signals = an_app(engine), [signal.SIGINT]

    @app.subscriber("interrupted")
    async def interrupted(_: Paid):
        if signals:
            signal.raise_signal(signals.pop())

    original_pool = engine.pool
    previous = signal.signal(signal.SIGINT, handler)
    try:
        with pytest.raises(expected):
            run_main(deliver(app, Order(id=1).pay(1)))
    finally:
        signal.signal(signal.SIGINT, previous)
        # The polling thread of deliver() can return a connection after the engine is disposed.
        original_pool.dispose()


@pytest.mark.parametrize("kind", ["sync", "async", "once"])
def test_context_lasts_until_the_commit_and_does_not_reach_the_next_event(engine, kind):
    app = an_app(
        as_async(engine) if kind == "async" else engine,
        headers=lambda: {"tenant": _tenant.get()},
    )
    tenants = {}

    def ship(event: Paid, session: orm.Session):
        if event.note:
            _tenant.set(event.note)
        session.add(Order(id=event.cents).ship())

    async def ship_async(event: Paid, session: AsyncSession):
        await asyncio.sleep(0)
        ship(event, session)

    handler = ship_async if kind == "async" else ship
    if kind == "once":
        handler = once(an_inbox(app), "ship", ship)
    app.subscriber("ship", event_type=Paid, concurrency=1)(handler)

    @app.subscriber("observe")
    def observe(event: Shipped):
        tenants[event.aggregate_id] = origin_of(event).headers["tenant"], _tenant.get()

    asyncio.run(deliver(app, Order(id=1).pay(2, "acme").pay(3)))

    assert tenants == {"2": ("acme", "none"), "3": ("none", "none")}


@pytest.mark.parametrize("is_handler_async", [False, True])
@pytest.mark.parametrize("is_condition_async", [False, True])
def test_a_condition_shares_its_context_with_the_handler_only(
    engine, is_condition_async, is_handler_async
):
    app, seen = an_app(engine), []

    def set_tenant(event):
        if event.note:
            _tenant.set(event.note)
        return True

    async def set_tenant_async(event):
        return set_tenant(event)

    def record(_: Paid):
        seen.append(_tenant.get())

    async def record_async(event: Paid):
        record(event)

    condition = set_tenant_async if is_condition_async else set_tenant
    app.subscriber("record", condition=condition)(record_async if is_handler_async else record)

    asyncio.run(deliver(app, Order(id=1).pay(1, "acme").pay(2)))

    assert seen == ["acme", "none"]


def test_an_inbox_outage_uses_no_attempts(engine):
    app = an_app(engine)
    failures = []
    handled = []

    @sa.event.listens_for(engine, "before_cursor_execute", retval=True)
    def hide_the_table(_connection, _cursor, statement, parameters, *_):
        if "INTO inbox_message" in statement and len(failures) < 3:
            failures.append(statement)
            statement = statement.replace("inbox_message", "missing_table")
        return statement, parameters

    handler = once(an_inbox(app), "ship", lambda paid, _: handled.append(paid.cents))
    app.subscriber("ship", event_type=Paid, retry=_ONCE)(handler)
    with app:
        with app.session() as session, session.begin():
            session.add(Order(id=1).pay(1).pay(2))
        eventually(lambda: len(handled) == 2)

    assert (len(failures), handled) == (3, [1, 2])
