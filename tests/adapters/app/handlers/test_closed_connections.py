"""A pooled connection that the server has closed does not repeat a handler."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.adapters.app.handlers.test_handler_timeouts import ASYNC_DRIVERS
from tests.support.durable.service import (
    Echo,
    Note,
    Step,
    an_app,
    notes,
    on_servers,
    publish,
    record,
    rows,
    states,
)
from tests.support.waiting import eventually

# The id of the current session, how to end a session, and how to find it.
STATEMENTS = {
    "postgresql": (
        "SELECT pg_backend_pid()",
        "SELECT pg_terminate_backend({})",
        "SELECT 1 FROM pg_stat_activity WHERE pid = {}",
    ),
    "mysql": (
        "SELECT CONNECTION_ID()",
        "KILL {}",
        "SELECT 1 FROM information_schema.processlist WHERE id = {}",
    ),
}
ONE_CONNECTION = {"pool_size": 1, "max_overflow": 0}


def close_on_server(connection, database):
    own_id, terminate, find = STATEMENTS[database.dialect.name]
    session_id = connection.scalar(sa.text(own_id))
    connection.close()
    with database.connect() as other:
        other.execute(sa.text(terminate.format(session_id)))
    eventually(lambda: not rows(database, find.format(session_id)))


@on_servers
@pytest.mark.parametrize("first_use", ["commit", "query", "listener", "allow_commit"])
def test_a_handler_runs_once_and_keeps_its_pending_work(new_engine, database, first_use):
    engine = new_engine(**ONE_CONNECTION)
    app = an_app(engine)
    calls = []
    echoes = []
    begun = []
    app.subscriber("echo", event_type=Echo)(echoes.append)

    def select_tenant(_session, _transaction, connection):
        connection.execute(sa.select(1))
        begun.append(connection)

    @app.subscriber("mail", allow_commit=first_use == "allow_commit")
    def mail(event: Step, session: orm.Session):
        calls.append(event)
        if len(calls) == 1:
            close_on_server(engine.connect(), database)
        if first_use == "listener":
            sa.event.listen(session, "after_begin", select_tenant)
        session.add(Note(label=event.label))
        record(app, session, "b1", Echo)
        if first_use == "query":
            assert session.scalars(sa.select(Note.label)).all() == ["a1"]
        elif first_use == "allow_commit":
            session.commit()

    with app:
        publish(app, "a1")
        eventually(lambda: states(database) == [("DONE", 0)] * 2)
    assert (len(calls), len(echoes), notes(database)) == (1, 1, ["a1"])
    assert len(begun) == (1 if first_use == "listener" else 0)


@on_servers
@pytest.mark.parametrize("set_up", ["begin listener", "isolation level", "Connector/Python"])
def test_a_connection_that_fails_before_the_first_statement_is_replaced(
    new_engine, database, set_up, caplog
):
    url = database.url
    if set_up != "begin listener" and database.dialect.name != "mysql":
        pytest.skip("only MySQL's drivers query the server for this")
    if set_up == "Connector/Python":
        pytest.importorskip("mysql.connector")
        url = url.set(drivername="mysql+mysqlconnector")
    pooled = engine = new_engine(url, **ONE_CONNECTION)
    if set_up == "begin listener":
        sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("SELECT 1"))
    elif set_up == "isolation level":
        engine = pooled.execution_options(isolation_level="READ COMMITTED")
    app = an_app(engine)
    calls = []

    @app.subscriber("mail")
    def mail(event: Step, session: orm.Session):
        calls.append(event)
        if len(calls) == 1:
            close_on_server(pooled.connect(), database)
        session.add(Note(label=event.label))

    with app:
        publish(app, "a1")
        eventually(lambda: states(database) == [("DONE", 0)])
    assert (len(calls), notes(database)) == (1, ["a1"])
    assert [entry for entry in caplog.records if not entry.name.startswith("sqlalchemy")] == []


@on_servers
def test_an_async_handler_runs_once(database):
    name = database.dialect.name
    url = database.url.set(drivername=f"{name}+{ASYNC_DRIVERS[name]}")
    engine = create_async_engine(url, **ONE_CONNECTION)
    if name == "postgresql" and not hasattr(engine.dialect.loaded_dbapi, "InternalClientError"):
        pytest.skip("this SQLAlchemy does not recognize the disconnect, so the handler is retried")
    app = an_app(engine)
    calls = []

    @app.subscriber("mail")
    async def mail(event: Step, session: AsyncSession):
        calls.append(event)
        if len(calls) == 1:
            connection = await engine.connect()
            await connection.run_sync(close_on_server, database)
        session.add(Note(label=event.label))

    async def main():
        async with app.lifespan():
            async with app.session() as session, session.begin():
                record(app, session, "a1")
            await asyncio.to_thread(eventually, lambda: states(database) == [("DONE", 0)])

    asyncio.run(main())
    assert (len(calls), notes(database)) == (1, ["a1"])
