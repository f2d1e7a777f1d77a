"""Handlers come first when the server refuses further connections."""

import contextlib
import datetime as dt
import logging
import secrets
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.background.backoff import Backoff
from pragmatic_ddd.application.durable import handler_outages
from pragmatic_ddd_app import Retry, SessionScope
from pragmatic_ddd_sqlalchemy.connections import shortages, shrinking_pool
from pragmatic_ddd_sqlalchemy.connections.store_pool import StorePool
from pragmatic_ddd_sqlalchemy.errors import is_too_many_connections
from pragmatic_ddd_sqlalchemy.store import listener
from tests.adapters.sqlalchemy.test_errors_drivers import run
from tests.support.durable.service import (
    PATIENCE,
    Note,
    Step,
    an_app,
    notes,
    on_postgresql,
    on_servers,
    publish,
    states,
)
from tests.support.waiting import eventually, holds

CREATE_USER = {
    "postgresql": "CREATE ROLE {0} LOGIN PASSWORD '{0}' CONNECTION LIMIT {1}"
    " IN ROLE pg_read_all_data, pg_write_all_data",
    "mysql": "CREATE USER {0} IDENTIFIED BY '{0}' WITH MAX_USER_CONNECTIONS {1}",
}
DRIVERS = {
    "postgresql": ["psycopg", "psycopg2", "pg8000", "asyncpg"],
    "mysql": ["pymysql", "aiomysql", "asyncmy"],
}
POLLING = {"outbox.poll-interval": "200ms", "durable.poll-interval": "200ms"}
MINIMUM = 3  # of a worker, as the sizing page says


@pytest.fixture
def limited(database):
    """A function that returns the URL of a new user with a connection limit."""
    user = f"limited_{secrets.token_hex(6)}"

    def create(limit):
        with database.begin() as connection:
            connection.exec_driver_sql(CREATE_USER[database.dialect.name].format(user, limit))
        url = database.url.set(username=user, password=user)
        # The test user of MariaDB may not grant privileges.
        return url.set(database="information_schema") if database.dialect.name == "mysql" else url

    yield create
    with database.begin() as connection:
        connection.exec_driver_sql(f"DROP USER IF EXISTS {user}")


def set_limit(database, url, limit):
    with database.begin() as connection:
        connection.exec_driver_sql(f"ALTER ROLE {url.username} CONNECTION LIMIT {limit}")


@on_servers
def test_every_driver_reports_the_limit(database, limited, new_engine):
    url = limited(1)
    with new_engine(url).connect():
        for driver in DRIVERS[database.dialect.name]:
            with pytest.raises(Exception, match="connections") as raised:
                run(url, f"{database.dialect.name}+{driver}", sa.Engine.connect)

            assert is_too_many_connections(raised.value), driver


@on_servers
def test_a_store_closes_all_idle_connections_but_one(database, limited, new_engine):
    url = limited(3)
    engine = new_engine(url)
    an_app(engine)  # its store watches the engine's connects

    def use(count):
        def hold(own):
            with own.connect():
                if count > 1:
                    use(count - 1)

        pool.run(hold)

    with contextlib.closing(StorePool(engine, is_separate=True)) as pool:
        use(3)
        with engine.connect(), engine.connect():
            with pytest.raises(sa.exc.DBAPIError):
                engine.connect()
            use(1)


@on_servers
def test_a_store_call_that_is_refused_a_second_connection_waits_for_the_first(
    database, limited, new_engine, monkeypatch
):
    monkeypatch.setattr(shrinking_pool, "_SHORTAGE_TURN_SECONDS", PATIENCE.total_seconds())
    engine = new_engine(limited(1))
    an_app(engine)  # its store watches the engine's connects

    def select(own):
        with own.connect() as connection:
            return connection.scalar(sa.select(1))

    def hold_until_refusal(own):
        with own.connect():
            second_call = executor.submit(pool.run, select)
            eventually(lambda: shortages.shortage_of(engine).is_current)
        return second_call

    with (
        contextlib.closing(StorePool(engine, is_separate=True)) as pool,
        ThreadPoolExecutor() as executor,
    ):
        assert pool.run(hold_until_refusal).result() == 1


@on_postgresql
def test_the_listener_gives_way_and_returns_when_the_shortage_is_over(
    database, limited, new_engine, monkeypatch, caplog
):
    moment = dt.timedelta(milliseconds=100)
    monkeypatch.setattr(listener, "_PAUSE_BACKOFF", Backoff(base=moment, cap=moment))
    url = limited(10)
    engine = new_engine(url)
    worker = an_app(engine, POLLING, roles=["relay", "consume"])
    calls = []
    listeners = []

    @sa.event.listens_for(engine, "before_cursor_execute")
    def note_listener(_connection, cursor, statement, *_):
        if statement.startswith("LISTEN"):
            listeners.append(cursor.connection)

    @worker.subscriber("mail")
    def mail(event: Step):  # unlike a session that it is given, this one does not wait
        calls.append(event)
        with orm.Session(engine) as session, session.begin():
            session.add(Note(label=event.label))

    def is_listening():
        return any(not connection.closed for connection in listeners)

    with worker:
        eventually(is_listening)
        engine.dispose()
        set_limit(database, url, MINIMUM)
        publish(an_app(new_engine(), roles="write"), "a1")
        eventually(lambda: states(database) == [("DONE", 0)])
        set_limit(database, url, 10)
        assert not holds(is_listening, 8 * moment)

        monkeypatch.setattr(shortages, "_LASTS_SECONDS", 0)
        eventually(is_listening)

    assert len(calls) == 1
    assert [entry for entry in caplog.records if entry.levelno >= logging.WARNING] == []


@on_postgresql
def test_a_refused_handler_waits_and_its_worker_is_not_ready_meanwhile(
    database, limited, new_engine, caplog, monkeypatch
):
    monkeypatch.setattr(handler_outages, "_MIN_FAILING_SECONDS", 0.1)
    url = limited(10)
    engine = new_engine(url)
    worker = an_app(engine, POLLING, roles=["relay", "consume"])
    calls = []

    @worker.subscriber("mail")
    def mail(event: Step, session: orm.Session):
        calls.append(event)
        engine.dispose()
        set_limit(database, url, 1)
        session.add(Note(label=event.label))

    with worker:
        publish(an_app(new_engine(), roles="write"), "a1")
        eventually(lambda: "a handler is waiting" in caplog.text)
        eventually(lambda: not worker.health().components["subscribers"].is_ready)
        set_limit(database, url, 10)
        eventually(lambda: states(database) == [("DONE", 0)])
        eventually(lambda: worker.health().is_ready)

    assert (len(calls), notes(database)) == (1, ["a1"])


@on_postgresql
def test_a_refused_scoped_session_uses_no_attempt(database, limited, new_engine, caplog):
    url = limited(0)
    scoped = orm.scoped_session(orm.sessionmaker(new_engine(url)))
    worker = an_app(new_engine(), POLLING, middleware=[SessionScope(scoped)])

    @worker.subscriber("mail", retry=Retry(attempts=1))
    def mail(event: Step):
        scoped.add(Note(label=event.label))

    with worker:
        publish(worker, "a1")
        eventually(lambda: "no free connection" in caplog.text)
        set_limit(database, url, 1)
        eventually(lambda: notes(database) == ["a1"])
