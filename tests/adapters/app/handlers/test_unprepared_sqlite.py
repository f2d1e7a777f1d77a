"""With ``prepare_sqlite=False``, an engine keeps its locking and its journal mode."""

import asyncio
import contextlib
import logging
import sqlite3
import sys
import types

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.errors import OutboxStoreError, UnitOfWorkError
from pragmatic_ddd_app import AggregateRoot, DomainError, Retry, Versioned, commands_in
from pragmatic_ddd_sqlalchemy import make_sqlite_safe
from pragmatic_ddd_sqlalchemy.backends.sqlite import unprepared
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from tests.adapters.cli.test_commands import cli
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    PATIENCE,
    TABLES,
    Base,
    Note,
    Step,
    an_app,
    notes,
    publish,
    record,
    rows,
)
from tests.support.waiting import eventually

__all__ = ["cli"]

INSERT_WITH = "WITH new AS (SELECT 'a1' AS label) INSERT INTO notes (label) SELECT label FROM new"


@pytest.fixture
def database(tmp_path):
    """An existing database with SQLite's default journal."""
    engine = sa.create_engine(f"sqlite:///{tmp_path}/existing.db")
    an_app(sa.create_engine("sqlite://"))  # adds the tables
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def app(new_engine):
    return an_app(new_engine())


def journal_mode(database):
    database.dispose()  # a connection caches the mode
    return rows(database, "PRAGMA journal_mode")[0][0]


def stored_events(database):
    return len(rows(database, "SELECT id FROM outbox_message"))


def is_write_locked(database):
    with contextlib.closing(sqlite3.connect(database.url.database, timeout=0)) as other:
        try:
            other.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:
            return True
    return False


def send_begin_from_a_listener(engine):
    """Apply the recipe from SQLAlchemy's documentation."""
    sa.event.listen(engine, "connect", lambda driver, _: setattr(driver, "isolation_level", None))
    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))


def test_a_session_that_has_only_read_blocks_no_writer(app, database):
    with app.session() as reader:
        reader.get(Note, 1)
        publish(app, "a1")

    assert (stored_events(database), journal_mode(database)) == (1, "delete")


def add_in_savepoint(session):
    with session.begin_nested():
        session.add(Note(label="a1"))


def insert_with_cte(session):
    session.execute(sa.text(INSERT_WITH))


def insert_through_a_dialect_listener(session):
    @sa.event.listens_for(session.bind, "do_execute_no_params")
    def execute(cursor, statement, _context):
        cursor.execute(statement)
        return True

    session.connection().exec_driver_sql(INSERT_WITH, execution_options={"no_parameters": True})


def test_the_engine_dispatches_no_statement_events(app):
    assert not app.engine._has_events


@pytest.mark.parametrize(
    "change", [add_in_savepoint, insert_with_cte, insert_through_a_dialect_listener]
)
@pytest.mark.parametrize("is_committed", [False, True])
def test_a_change_and_its_event_are_atomic(app, database, change, is_committed):
    with app.session() as session:
        change(session)
        record(app, session, "a1")
        if is_committed:
            session.commit()
        else:
            session.rollback()

    assert len(notes(database)) == stored_events(database) == int(is_committed)


def test_an_async_engine_is_atomic_and_delivers(database):
    engine = create_async_engine(database.url.set(drivername="sqlite+aiosqlite"))
    app = an_app(engine)
    handled = []
    app.subscriber("log", event_type=Step)(lambda event: handled.append(event.label))

    async def run():
        async with app.lifespan():
            for label in ("rolled-back", "committed"):
                async with app.session() as session:
                    async with session.begin_nested():
                        session.add(Note(label=label))
                        record(app, session, label)
                    if label == "committed":
                        await session.commit()
            await asyncio.to_thread(eventually, lambda: handled)

    asyncio.run(run())

    assert notes(database) == handled == ["committed"]
    assert journal_mode(database) == "delete"


def test_a_failed_read_does_not_prevent_a_later_commit(app, database):
    with app.session() as session, session.begin():
        with pytest.raises(sa.exc.OperationalError):
            session.execute(sa.text("SELECT * FROM missing"))
        record(app, session, "a1")

    assert stored_events(database) == 1


def test_no_event_is_stored_after_sqlite_has_rolled_back_its_change(app, database):
    insert = sa.text("INSERT OR ROLLBACK INTO notes (id, label) VALUES (1, 'a1')")
    with app.session() as session:
        session.execute(insert)
        record(app, session, "a1")
        with pytest.raises(sa.exc.IntegrityError):
            session.execute(insert)
        with pytest.raises(OutboxStoreError, match="rolled back the entire transaction"):
            session.commit()

    assert stored_events(database) == 0


def test_a_driver_in_autocommit_is_rejected(new_engine):
    app = an_app(new_engine(connect_args={"isolation_level": None}))

    with pytest.raises(UnitOfWorkError, match="AUTOCOMMIT"):
        publish(app, "a1")


@pytest.mark.parametrize("sends_begin", [False, True])
def test_the_library_takes_the_write_lock_before_it_reads(new_engine, database, sends_begin):
    engine = new_engine()
    if sends_begin:
        send_begin_from_a_listener(engine)
    app = an_app(engine)

    @app.subscriber("notes")
    def write(event: Step, session: orm.Session):
        session.add(Note(label=event.label))

    with contextlib.closing(DeliveryTransactions(engine, TABLES, HOUR)) as transactions:
        assert transactions.write(lambda _: is_write_locked(database))
        assert not transactions.read(lambda _: is_write_locked(database))
    with app:
        publish(app, "a1 a2")
        assert app.wait_until_idle(PATIENCE)

    assert notes(database) == ["a1", "a2"]


def test_a_handler_whose_commit_waits_too_long_for_a_reader_is_applied_once(new_engine, database):
    app = an_app(new_engine(connect_args={"timeout": 0.2}))
    publish(app, "a1")
    reader = sqlite3.connect(database.url.database, check_same_thread=False)
    calls = []

    @app.subscriber("notes", retry=Retry(first_delay=MILLISECOND))
    def write(event: Step, session: orm.Session):
        session.execute(sa.insert(Note).values(label=event.label))
        calls.append(event)
        if len(calls) == 1:
            reader.execute("BEGIN")
            reader.execute("SELECT * FROM notes").fetchall()
            sa.event.listen(session, "after_transaction_end", lambda *_: reader.rollback())

    with contextlib.closing(reader), app:
        eventually(lambda: len(calls) > 1)
        assert app.wait_until_idle(PATIENCE)

    assert notes(database) == ["a1"]


def test_the_engine_can_still_be_prepared(app, database):
    with make_sqlite_safe(app.engine).begin():
        assert is_write_locked(database)


@pytest.mark.parametrize("command", ["doctor", "status"])
def test_the_command_line_keeps_the_journal_mode(app, database, cli, monkeypatch, command):
    monkeypatch.setitem(sys.modules, "existing", types.SimpleNamespace(app=app))

    results = [
        cli(f"{command} --app existing:app"),
        cli(f"{command} --database {database.url}"),
    ]

    assert [result.code for result in results] == [0, 0]
    assert not any("journal mode" in result.out for result in results)
    assert journal_mode(database) == "delete"


def test_preparing_warns_once_when_it_switches_a_database_with_tables(
    new_engine, database, tmp_path, caplog
):
    with caplog.at_level(logging.WARNING):
        for url in (f"sqlite:///{tmp_path}/new.db", database.url, database.url):
            an_app(new_engine(url), prepare_sqlite=True).engine.connect().close()

    (message,) = caplog.messages
    assert "existing.db to WAL mode" in message
    assert "prepare_sqlite" in message


def test_a_lock_timeout_of_a_prepared_engine_names_the_option(new_engine):
    engine = make_sqlite_safe(new_engine(), busy_timeout=MILLISECOND)

    with (
        engine.begin(),
        engine.connect() as second_connection,
        pytest.raises(sa.exc.OperationalError, match="prepare_sqlite"),
    ):
        second_connection.begin()


@pytest.mark.parametrize(("is_prepared", "reports"), [(False, 1), (True, 0)])
def test_a_handler_that_blocks_the_applications_writes_is_reported_once(
    new_engine, caplog, monkeypatch, is_prepared, reports
):
    monkeypatch.setattr(unprepared, "_LONG_LOCK_SECONDS", 0)
    app = an_app(new_engine(), prepare_sqlite=is_prepared)

    @app.subscriber("mail")
    def send(_event: Step, session: orm.Session) -> None:
        session.get(Note, 1)

    with app:
        publish(app, "a1 a2")
        assert app.wait_until_idle(PATIENCE)

    assert caplog.text.count("held SQLite's write lock") == reports


class CounterBase(orm.DeclarativeBase):
    pass


class Counter(CounterBase, Versioned, AggregateRoot, name="sqlite.counter"):
    __tablename__ = "counters"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


@pytest.mark.parametrize("has_own_change", [False, True])
def test_a_joined_command_locks_before_it_reads_and_a_refusal_unlocks(
    app, database, has_own_change
):
    CounterBase.metadata.create_all(database)
    locked_while_loading = []

    def load(work):
        work.session.get(Counter, 1)
        locked_while_loading.append(is_write_locked(database))
        return Counter(id=1)

    def refuse(_counter):
        raise DomainError("refused")

    with app.session() as session:
        if has_own_change:
            session.add(Note(label="a1"))
        with pytest.raises(DomainError):
            commands_in(session).execute(load, refuse)
        assert is_write_locked(database) == has_own_change
        commands_in(session).try_execute(load)
        assert is_write_locked(database) == has_own_change
        commands_in(session).execute(load)
        session.commit()

    assert locked_while_loading == [True, True, True]
    assert len(rows(database, "SELECT id FROM counters")) == 1
    assert len(notes(database)) == int(has_own_change)
