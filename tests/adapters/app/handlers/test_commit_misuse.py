"""A task that relies on real commits is given the handler's session."""

import asyncio
import contextlib
import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app import RetryLater
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.handlers.test_allow_commit import (
    ONCE,
    create_note,
    handle,
    has_finished,
    last_error,
)
from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import (
    HOUR,
    Note,
    Step,
    an_app,
    notes,
    on_every_database,
    publish,
    record,
    states,
)
from tests.support.waiting import eventually

on_mariadb = pytest.mark.parametrize("database", EVERY_DATABASE[2:], indirect=True)


def warnings_with(caplog, text):
    return [message for message in caplog.messages if text in message]


@on_every_database
def test_a_refused_commit_is_a_dead_letter_at_once(app, database):
    @app.subscriber("notes")
    def write(event: Step, session: orm.Session):
        if event.label == "unconnected":
            session.commit()
        elif event.label == "block":
            session.begin()
        elif event.label == "plain":
            create_note(session, event.label)
        else:
            with contextlib.suppress(UnitOfWorkError):
                create_note(session, event.label)
            raise RetryLater(HOUR)

    handle(app, database, "unconnected block plain caught")

    assert (states(database), notes(database)) == ([("FAILED", 1)] * 4, [])
    assert "SessionScope" in last_error(database)


def test_a_handler_that_recovers_from_a_refused_begin_is_retried(app, database):
    calls = []

    @app.subscriber("notes")
    def write(event: Step, session: orm.Session):
        with contextlib.suppress(UnitOfWorkError):
            session.begin()
        calls.append(event)
        if len(calls) == 1:
            raise RetryLater(dt.timedelta())

    handle(app, database, "a1")

    assert states(database) == [("DONE", 0)]


def test_a_refused_commit_spares_the_rest_of_its_batch(app, database):
    @app.subscriber("notes", batch_size=5)
    def write(batch: list[Step], session: orm.Session):
        if any(event.label == "b1" for event in batch):
            create_note(session, "refused")

    handle(app, database, "a1 b1")

    assert states(database) == [("DONE", 0), ("FAILED", 1)]


@pytest.mark.parametrize(("error", "count"), [(ValueError(), 2), (RetryLater(HOUR), 1)])
def test_an_undone_commit_is_logged(app, caplog, error, count):
    @app.subscriber("notes", allow_commit=True)
    def write(event: Step, session: orm.Session):
        if event.label != "uncommitted":
            create_note(session, event.label)
        if event.label != "fine":
            raise error

    with OutboxTester(app) as outbox:
        publish(app, "uncommitted fine")
        outbox.deliver(raise_errors=False)
        assert not warnings_with(caplog, "allow_commit")
        publish(app, "a1 b1")
        outbox.deliver(raise_errors=False)

    assert len(warnings_with(caplog, "allow_commit")) == count


def test_an_undone_commit_is_logged_by_a_running_application(app, caplog):
    @app.subscriber("notes", allow_commit=True)
    def write(event: Step, session: orm.Session):
        create_note(session, event.label)
        raise ValueError

    with app:
        publish(app, "a1")
        eventually(lambda: warnings_with(caplog, "commit() was rolled back"))


def test_a_handler_that_continues_is_reported_while_it_runs(app, database, caplog, monkeypatch):
    monkeypatch.setattr(
        "pragmatic_ddd_sqlalchemy.handler_transaction.commit_warnings._SLOW_SECONDS", 0.01
    )

    @app.subscriber("notes", allow_commit=True, retry=ONCE)
    def write(event: Step, session: orm.Session):
        create_note(session, event.label)
        eventually(lambda: warnings_with(caplog, "'notes' is still running"))

    handle(app, database)

    assert notes(database) == ["a1"]


def sees_concurrent_insert(session, database):
    count = sa.select(sa.func.count()).select_from(Note)
    before = session.scalar(count)
    with database.begin() as connection:
        connection.execute(sa.insert(Note).values(label="concurrent"))
    return session.scalar(count) > before


@on_mariadb
@pytest.mark.parametrize("chosen", [None, "engine", "option", "listener"])
def test_reads_are_fresh_unless_a_level_is_chosen(new_engine, database, chosen, caplog):
    level = {"isolation_level": "REPEATABLE READ"}
    engine = new_engine(**{"engine": level, "option": {"execution_options": level}}.get(chosen, {}))
    app = an_app(engine)
    seen = []

    @app.subscriber("notes", allow_commit=True)
    def write(_: Step, session: orm.Session):
        session.commit()
        seen.append(sees_concurrent_insert(session, database))

    if chosen == "listener":
        sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    with OutboxTester(app) as outbox:
        publish(app, "a1")
        outbox.deliver()

    assert seen == [chosen is None]
    assert bool(warnings_with(caplog, "stale data")) == (chosen == "listener")
    with orm.Session(engine) as session:
        assert not sees_concurrent_insert(session, database)


@on_mariadb
def test_an_async_handler_reads_fresh_data(database):
    app = an_app(create_async_engine(database.url.set(drivername="mysql+aiomysql")))

    @app.subscriber("notes", allow_commit=True, retry=ONCE)
    async def write(_: Step, session: AsyncSession):
        assert await session.run_sync(sees_concurrent_insert, database)

    async def scenario():
        async with app.lifespan():
            async with app.session() as session, session.begin():
                record(app, session, "a1")
            await asyncio.to_thread(eventually, lambda: has_finished(database, 1))

    asyncio.run(scenario())

    assert states(database) == [("DONE", 0)]
