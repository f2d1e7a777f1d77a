"""A punq factory cannot get the session of a call, so the writes of its service are reported."""

import asyncio
import gc

import attrs
import punq
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from tests.adapters.app.shop import Paid, Parcel, an_app, column, database

_CODE = "uncommitted-service-session"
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


@pytest.mark.parametrize("command", [pack, pack_and_flush])
def test_the_lost_write_of_a_command_is_reported(engine, container, caplog, command):
    an_app(engine, container=container, roles=[]).execute(command)

    assert stored_cents(engine) == []
    assert codes(caplog) == [_CODE]
    assert f"command {command.__name__!r}" in caplog.text


@pytest.mark.parametrize("command", [pack, pack_and_flush])
def test_it_is_reported_if_an_earlier_call_has_begun_the_transaction(
    engine, container, caplog, command
):
    app = an_app(engine, container=container, roles=[])
    app.execute(only_read)
    app.execute(command)

    assert codes(caplog) == [_CODE]


def test_the_lost_write_of_a_subscriber_is_reported(engine, container, caplog):
    app = an_app(engine, container=container)

    @app.subscriber("pack")
    def handle(event: Paid, parcels: Parcels):
        parcels.add()

    with OutboxTester(app) as outbox:
        outbox.deliver(Paid(aggregate_id="1", cents=5))

    assert stored_cents(engine) == []
    assert codes(caplog) == [_CODE]


def test_the_lost_write_of_an_async_command_is_reported(engine, caplog):
    url = engine.url.set(drivername="sqlite+aiosqlite")
    async_engine = create_async_engine(url, poolclass=sa.NullPool)
    container = punq.Container()
    container.register(Parcels, factory=lambda: Parcels(AsyncSession(async_engine)))

    async def pack_async(parcels: Parcels):
        parcels.add()

    asyncio.run(an_app(async_engine, container=container, roles=[]).execute(pack_async))

    assert codes(caplog) == [_CODE]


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


def test_a_session_that_the_caller_commits_is_reported_only_once(engine, container, caplog):
    app = an_app(engine, container=container, roles=[])
    for _ in range(2):
        app.execute(pack)
        container.resolve(orm.Session).commit()
        for logged_at in misuse.logged_at.values():
            logged_at[0] -= 3600  # an hour passes

    assert codes(caplog) == [_CODE]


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
