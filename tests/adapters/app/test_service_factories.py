"""A punq factory cannot get the session of a call, so writes that it leaves fail that call."""

import asyncio
import gc

import attrs
import punq
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import ConfigurationError, UnitOfWorkError
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from tests.adapters.app.shop import Paid, Parcel, an_app, column, database

_FIX = r"creates it without a factory, .* container.register\(Service, setting=value\)"


@attrs.frozen
class Parcels:
    session: orm.Session
    cents: int = 0

    def add(self):
        self.session.add(Parcel(order_id=1, cents=self.cents))


def pack(parcels: Parcels):
    parcels.add()


def pack_and_flush(parcels: Parcels):
    parcels.add()
    parcels.session.flush()


def pack_and_commit(parcels: Parcels):
    parcels.add()
    parcels.session.commit()


def pack_and_commit_the_connection(parcels: Parcels):
    pack_and_flush(parcels)
    parcels.session.connection().commit()


def pack_and_commit_in_sql(parcels: Parcels):
    pack_and_flush(parcels)
    parcels.session.execute(sa.text("COMMIT"))


def only_read(parcels: Parcels):
    parcels.session.scalars(sa.select(Parcel)).all()


@pytest.fixture
def engine(tmp_path):
    misuse.logged_at.clear()
    with database("sqlite", tmp_path) as engine:
        yield engine


@pytest.fixture
def container(engine):
    """Its factory resolves another session than that of the call."""
    with orm.Session(engine) as other_session:
        container = punq.Container()
        container.register(orm.Session, factory=lambda: other_session)
        container.register(Parcels, factory=lambda: Parcels(container.resolve(orm.Session)))
        yield container


def codes(caplog):
    return [record.pragmatic_ddd_code for record in caplog.records if "WAL" not in record.message]


def stored_cents(engine):
    return column(engine, "SELECT cents FROM parcels")


@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize("command", [pack, pack_and_flush])
def test_a_command_that_would_lose_a_write_fails(engine, container, command, has_begun):
    app = an_app(engine, container=container, roles=[])
    if has_begun:
        app.execute(only_read)

    with pytest.raises(UnitOfWorkError, match=f"command {command.__name__!r} .*{_FIX}"):
        app.execute(command)

    container.resolve(orm.Session).commit()
    assert stored_cents(engine) == []


@pytest.mark.parametrize("fails_itself", [False, True])
def test_a_subscriber_fails_and_leaves_nothing_for_its_retry(engine, container, fails_itself):
    app = an_app(engine, container=container)

    @app.subscriber("pack")
    def handle(event: Paid, session: orm.Session, parcels: Parcels):
        session.add(Parcel(order_id=1, cents=1))
        parcels.add()
        if fails_itself:
            raise LookupError

    expected = LookupError if fails_itself else UnitOfWorkError
    with OutboxTester(app) as outbox, pytest.raises(expected):
        outbox.deliver(Paid(aggregate_id="1", cents=5))

    container.resolve(orm.Session).commit()
    assert stored_cents(engine) == []


def test_an_async_command_fails_and_rolls_back(engine, caplog):
    url = engine.url.set(drivername="sqlite+aiosqlite")
    async_engine = create_async_engine(url, poolclass=sa.NullPool)
    other_session = AsyncSession(async_engine)
    container = punq.Container()
    container.register(Parcels, factory=lambda: Parcels(other_session))

    async def pack_async(parcels: Parcels):
        parcels.add()
        await parcels.session.flush()

    with pytest.raises(UnitOfWorkError, match=_FIX):
        asyncio.run(an_app(async_engine, container=container, roles=[]).execute(pack_async))

    assert not other_session.in_transaction()
    assert codes(caplog) == []


def test_a_second_session_may_write_on_the_connection_of_the_call(engine, container):
    def pack_on_connection(session: orm.Session, parcels: Parcels):
        borrower = orm.Session(session.connection())
        pack_and_flush(Parcels(borrower))
        return borrower

    an_app(engine, container=container, roles=[]).execute(pack_on_connection)

    assert stored_cents(engine) == [0]


@pytest.mark.parametrize(
    ("command", "stored"),
    [
        (pack_and_commit, [0]),
        (pack_and_commit_the_connection, [0]),
        (pack_and_commit_in_sql, [0]),
        (only_read, []),
    ],
)
def test_a_service_may_use_a_session_of_its_own(engine, container, caplog, command, stored):
    an_app(engine, container=container, roles=[]).execute(command)

    assert stored_cents(engine) == stored
    assert codes(caplog) == []


def test_a_call_is_not_blamed_for_the_earlier_writes_of_its_caller(engine, container):
    parcels = container.resolve(Parcels)
    parcels.add()

    an_app(engine, container=container, roles=[]).execute(only_read)

    parcels.session.commit()
    assert stored_cents(engine) == [0]


def test_an_abandoned_session_returns_its_connection_during_the_call(engine, container):
    def read_and_abandon(parcels: Parcels):
        before = engine.pool.checkedout()
        orm.Session(engine).scalar(sa.select(1))
        gc.collect()  # frees the session
        gc.collect()  # frees the connection that was watched
        return engine.pool.checkedout() - before

    assert an_app(engine, container=container, roles=[]).execute(read_and_abandon) == 0


def test_the_advice_stores_the_write(engine, container, caplog):
    container.register(Parcels, cents=7)

    an_app(engine, container=container, roles=[]).execute(pack)

    assert stored_cents(engine) == [7]
    assert codes(caplog) == []


@pytest.mark.parametrize("key", [orm.Session, IUnitOfWork])
def test_a_factory_that_finds_no_session_gets_the_same_advice(engine, key):
    container = punq.Container()
    container.register(Parcels, factory=lambda: Parcels(container.resolve(key)))

    with pytest.raises(ConfigurationError, match=_FIX):
        an_app(engine, container=container, roles=[]).execute(pack)


def test_a_missing_setting_gets_advice_on_settings(engine):
    class Limited:
        def __init__(self, session: orm.Session, limit: int): ...

    container = punq.Container()
    container.register(Parcels, Limited)

    with pytest.raises(ConfigurationError, match="pass a setting by its name"):
        an_app(engine, container=container, roles=[]).execute(pack)
