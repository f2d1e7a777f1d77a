"""An exception of an engine's listener or of a signal handler is not a database outage."""

import asyncio
import signal

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.errors import InfrastructureError, OutboxStoreError
from pragmatic_ddd_app import Retry
from tests.support.durable.fixtures import database, database_named, new_engine
from tests.support.durable.service import Note, Step, an_app, on_postgresql, publish, rows, states
from tests.support.waiting import eventually

__all__ = ["database", "database_named", "new_engine"]


class SuspendedError(Exception):
    pass


with_each_class = pytest.mark.parametrize(
    "error_class", [SuspendedError, PermissionError, TimeoutError, InfrastructureError]
)


def read(session: orm.Session):
    session.get(Note, 1)


def write(unit: IUnitOfWork):
    unit.session.add(Note(label="a1"))


def send_signal(*_):
    signal.raise_signal(signal.SIGUSR1)


def raising(error):
    def raise_it(*_, **__):
        raise error

    return raise_it


@with_each_class
@pytest.mark.parametrize("command", [read, write])
def test_a_command_raises_the_error_of_a_checkout_listener(new_engine, command, error_class):
    error = error_class("this account is suspended")
    engine = new_engine()
    app = an_app(engine)
    sa.event.listen(engine, "checkout", raising(error))

    with pytest.raises(error_class) as caught:
        app.execute(command)

    assert caught.value is error


@with_each_class
def test_so_does_an_async_command(database, error_class):
    error = error_class("this account is suspended")
    url = database.url.set(drivername="sqlite+aiosqlite")
    engine = create_async_engine(url, poolclass=sa.NullPool)
    app = an_app(engine)
    sa.event.listen(engine.sync_engine, "checkout", raising(error))

    async def read_async(session: AsyncSession):
        await session.get(Note, 1)

    async def call():
        await app.execute(read_async)

    with pytest.raises(error_class) as caught:
        asyncio.run(call())

    assert caught.value is error


@with_each_class
@pytest.mark.parametrize("moment", ["do_connect", "checkout", "statement"])
def test_a_command_raises_the_error_of_a_signal_handler(new_engine, moment, error_class):
    error = error_class("the request took too long")
    engine = new_engine(poolclass=sa.NullPool)
    app = an_app(engine)

    if moment == "statement":
        engine.dialect.do_execute = InterruptedDialect().do_execute
    else:
        sa.event.listen(engine, moment, send_signal)
    previous = signal.signal(signal.SIGUSR1, raising(error))
    try:
        with pytest.raises(error_class) as caught:
            app.execute(read)
    finally:
        signal.signal(signal.SIGUSR1, previous)

    assert caught.value is error


@with_each_class
def test_a_time_limit_may_end_a_wait_for_the_pool(new_engine, monkeypatch, error_class):
    error = error_class("the request took too long")
    engine = new_engine(pool_size=1, max_overflow=0)
    app = an_app(engine)
    monkeypatch.setattr(engine.pool._pool.not_empty, "wait", send_signal)

    def read_within_a_time_limit(session: orm.Session):
        previous = signal.signal(signal.SIGUSR1, raising(error))
        try:
            read(session)
        finally:
            signal.signal(signal.SIGUSR1, previous)

    with engine.connect(), pytest.raises(error_class) as caught:
        app.execute(read_within_a_time_limit)

    assert caught.value is error


class InterruptedDialect:
    """SQLite's driver runs no signal handler during a statement, unlike those that use a socket."""

    def do_execute(self, *_):
        signal.raise_signal(signal.SIGUSR1)


@pytest.mark.parametrize("error_class", [RuntimeError, ConnectionResetError])
def test_any_error_of_the_pools_ping_is_still_an_outage(new_engine, error_class):
    engine = new_engine(pool_pre_ping=True)
    app = an_app(engine)
    app.execute(read)
    engine.dialect.do_ping = raising(error_class("the transport is closed"))

    def read_in_a_listener(session: orm.Session):
        sa.event.listen(session, "do_orm_execute", lambda state: state.invoke_statement())
        read(session)

    with pytest.raises(OutboxStoreError, match="the transport is closed"):
        app.execute(read_in_a_listener)


@on_postgresql
def test_a_drivers_error_in_a_checkout_listener_is_still_an_outage(database):
    url = database.url.set(drivername="postgresql+asyncpg")
    engine = create_async_engine(url, poolclass=sa.NullPool, connect_args={"command_timeout": 2})
    app = an_app(engine)

    @sa.event.listens_for(engine.sync_engine, "checkout")
    def select_tenant(connection, *_):
        connection.cursor().execute("SELECT pg_sleep(30)")

    async def read_async(session: AsyncSession):
        await session.get(Note, 1)

    async def call():
        await app.execute(read_async)

    with pytest.raises(OutboxStoreError, match="TimeoutError"):
        asyncio.run(call())


@pytest.mark.parametrize("error_class", [SuspendedError, PermissionError])
@pytest.mark.parametrize("hook", ["checkout", "engine_connect", "begin"])
def test_a_listener_fails_a_handlers_attempt(new_engine, database, hook, error_class):
    # If an `engine_connect` listener raises, SQLAlchemy returns the connection only when the error
    # is freed. The captured log keeps the error until after a pool would have been disposed.
    engine = new_engine(poolclass=sa.NullPool)
    app = an_app(engine)
    suspended_calls = []

    @sa.event.listens_for(engine, hook)
    def check_tenant(*_):
        if current_call.get() in suspended_calls:
            raise error_class("this account is suspended")

    @app.subscriber("ship", retry=Retry(attempts=1))
    def ship(event: Step, session: orm.Session):
        if event.label == "a1":
            suspended_calls.append(current_call.get())
        session.add(Note(label=event.label))

    with app:
        publish(app, "a1 b1")
        eventually(lambda: states(database) == [("FAILED", 1), ("DONE", 0)])

    [(text,)] = rows(database, "SELECT last_error FROM durable_delivery WHERE status = 'FAILED'")
    assert f"{error_class.__name__}: this account is suspended" in text
    assert "inbox" not in text.splitlines()[0]
