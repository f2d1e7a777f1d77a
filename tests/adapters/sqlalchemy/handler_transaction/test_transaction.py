"""A handler's transaction detects that it has ended early, and writes outside it."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from pragmatic_ddd.application.inbox import CachedInbox
from pragmatic_ddd.errors import OutboxStoreError, UnitOfWorkError
from pragmatic_ddd.ports import Handling
from pragmatic_ddd.testing.inbox import an_arrival
from pragmatic_ddd_local import InMemoryInboxCache
from pragmatic_ddd_sqlalchemy import create_sqlite_engine
from pragmatic_ddd_sqlalchemy.backends.postgresql import rollbacks
from tests.support.databases import mariadb_engine, postgresql_engine, sqlite_engine
from tests.support.inboxes import InboxDatabase, inbox_database
from tests.support.sqlalchemy.databases import EVERY_DATABASE
from tests.support.sqlalchemy.outboxes import engine_of

_PIDS = {"postgresql": "SELECT pg_backend_pid()", "mysql": "SELECT connection_id()"}
_ENDS = {"postgresql": "SELECT pg_terminate_backend({})", "mysql": "KILL {}"}


@pytest.fixture(params=EVERY_DATABASE)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[InboxDatabase]:
    with inbox_database(engine_of(request.param, tmp_path)) as database:
        yield database


@pytest.fixture
def sqlite(tmp_path: Path) -> Iterator[InboxDatabase]:
    with inbox_database(sqlite_engine(tmp_path)) as database:
        yield database


@pytest.fixture
def postgresql() -> Iterator[InboxDatabase]:
    with inbox_database(postgresql_engine()) as database:
        yield database


@pytest.fixture(
    params=[
        pytest.param(postgresql_engine, marks=pytest.mark.service("postgresql")),
        pytest.param(mariadb_engine, marks=pytest.mark.service("mariadb")),
    ],
    ids=["postgresql", "mariadb"],
)
def server(request: pytest.FixtureRequest) -> Iterator[InboxDatabase]:
    with inbox_database(request.param()) as database:
        yield database


def _nothing_happened(database: InboxDatabase) -> bool:
    return database.committed_effects() == [] and database.count(database.messages) == 0


def _fail(session: Session) -> None:
    with pytest.raises(DBAPIError):
        session.execute(sa.text("SELECT nothing FROM nowhere"))


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("is_told", [True, False], ids=["driver knows", "server is asked"])
def test_a_handler_that_swallows_a_database_error_fails(
    postgresql: InboxDatabase, monkeypatch: pytest.MonkeyPatch, *, is_told: bool
) -> None:
    """PostgreSQL rolls back at the COMMIT, and no driver raises an error for it."""
    if not is_told:
        monkeypatch.setattr(rollbacks, "_transaction_status", lambda _: None)

    def swallow(session: Session) -> None:
        postgresql.write(session, "before")
        _fail(session)

    cached = CachedInbox(inbox=postgresql.message_inbox(), cache=InMemoryInboxCache())
    for _ in range(2):
        with pytest.raises(OutboxStoreError, match="has already ended it") as refusal:
            cached.handle(an_arrival(), swallow)
        assert refusal.value.retryable
    assert _nothing_happened(postgresql)

    answer = cached.handle(an_arrival(), lambda session: postgresql.write(session, "again"))
    assert answer is Handling.HANDLED
    assert postgresql.committed_effects() == ["again"]


@pytest.mark.service("postgresql")
def test_a_watermark_does_not_move_for_an_error_that_was_swallowed(
    postgresql: InboxDatabase,
) -> None:
    with pytest.raises(OutboxStoreError, match="has already ended it"):
        postgresql.watermark_inbox().handle(an_arrival(), _fail)

    assert postgresql.count(postgresql.watermarks) == 0


def test_an_error_in_a_savepoint_rolls_back_only_the_savepoint(database: InboxDatabase) -> None:
    def try_something(session: Session) -> None:
        database.write(session, "before")
        with pytest.raises(DBAPIError), session.begin_nested():
            session.execute(sa.text("SELECT nothing FROM nowhere"))
        database.write(session, "after")

    assert database.message_inbox().handle(an_arrival(), try_something) is Handling.HANDLED
    assert database.committed_effects() == ["before", "after"]


@pytest.mark.service("postgresql")
def test_a_rollback_in_raw_sql_is_detected(postgresql: InboxDatabase) -> None:
    with pytest.raises(OutboxStoreError, match="has already ended it"):
        postgresql.message_inbox().handle(
            an_arrival(), lambda session: session.execute(sa.text("ROLLBACK"))
        )

    assert _nothing_happened(postgresql)


def test_a_handler_must_not_commit_the_connection(database: InboxDatabase) -> None:
    def commit_below(session: Session) -> None:
        database.write(session, "half")
        session.connection().commit()

    with pytest.raises(UnitOfWorkError, match="the handler must not"):
        database.message_inbox().handle(an_arrival(), commit_below)

    assert _nothing_happened(database)


@pytest.mark.parametrize(
    "commit", [Session.commit, lambda session: session.connection().commit()], ids=["own", "below"]
)
def test_a_handler_that_catches_a_rejected_commit_fails(
    database: InboxDatabase, commit: Callable[[Session], None]
) -> None:
    def hide(session: Session) -> None:
        database.write(session, "half")
        with pytest.raises(UnitOfWorkError):
            commit(session)

    with pytest.raises(UnitOfWorkError, match="has ended the transaction"):
        database.message_inbox().handle(an_arrival(), hide)

    assert _nothing_happened(database)


def test_a_rejected_commit_is_rolled_back_before_the_connection_is_reused(
    server: InboxDatabase,
) -> None:
    engine = sa.create_engine(server.engine.url, pool_size=1, pool_reset_on_return=None)

    def commit(session: Session) -> None:
        server.write(session, "half")
        session.commit()

    with pytest.raises(UnitOfWorkError, match="the handler must not"):
        server.message_inbox(sessionmaker(engine)).handle(an_arrival(), commit)
    with engine.begin() as connection:
        connection.execute(sa.text("SELECT 1"))

    assert _nothing_happened(server)
    engine.dispose()


@pytest.mark.parametrize("event", ["do_execute", "do_execute_no_params"])
def test_a_commit_statement_is_rejected_although_a_listener_would_execute_it(
    sqlite: InboxDatabase, event: str
) -> None:
    @sa.event.listens_for(sqlite.engine, event, named=True)
    def execute(cursor, statement, parameters=(), **_):
        cursor.execute(statement, parameters)
        return True

    def commit(session: Session) -> None:
        sqlite.write(session, "half")
        options = {"no_parameters": event == "do_execute_no_params"}
        session.connection().exec_driver_sql("COMMIT", execution_options=options)

    with pytest.raises(UnitOfWorkError, match="would commit the handler's transaction early"):
        sqlite.message_inbox().handle(an_arrival(), commit)

    assert _nothing_happened(sqlite)


def test_a_handler_must_not_commit_after_its_connection_has_reconnected(
    sqlite: InboxDatabase,
) -> None:
    def reconnect_and_commit(session: Session) -> None:
        connection = session.connection()
        connection.invalidate()
        connection.rollback()
        connection.exec_driver_sql("CREATE TABLE unmarked (id INTEGER)")
        connection.commit()

    with pytest.raises(UnitOfWorkError, match="the handler must not commit"):
        sqlite.message_inbox().handle(an_arrival(), reconnect_and_commit)

    assert not sa.inspect(sqlite.engine).has_table("unmarked")


def test_the_next_user_of_a_handlers_pooled_connection_can_commit(sqlite: InboxDatabase) -> None:
    sqlite.engine.dispose()  # the pool then has only the handler's connection

    def close_and_use_the_pool(session: Session) -> None:
        session.close()
        with sqlite.sessions.begin() as other:
            sqlite.write(other, "other")

    with pytest.raises(UnitOfWorkError, match="has ended the transaction"):
        sqlite.message_inbox().handle(an_arrival(), close_and_use_the_pool)

    assert sqlite.committed_effects() == ["other"]


def test_a_two_phase_session_is_rejected(sqlite: InboxDatabase) -> None:
    sessions = sessionmaker(sqlite.engine, twophase=True)

    with pytest.raises(UnitOfWorkError, match="two-phase"):
        sqlite.message_inbox(sessions).handle(an_arrival(), _fail)


def test_a_session_can_be_reused_after_a_failed_handler(
    database: InboxDatabase,
) -> None:
    sessions = scoped_session(database.sessions)
    inbox = database.message_inbox(sessions)

    def fail(session: Session) -> None:
        database.write(session, "half")
        raise RuntimeError

    with pytest.raises(RuntimeError):
        inbox.handle(an_arrival(), fail)
    assert (
        inbox.handle(an_arrival(), lambda session: database.write(session, "whole"))
        is Handling.HANDLED
    )
    with sessions.begin():
        database.write(sessions(), "without an inbox")

    assert database.committed_effects() == ["whole", "without an inbox"]


def test_a_connection_can_be_reused_after_a_failed_handler(
    database: InboxDatabase,
) -> None:
    def fail(session: Session) -> None:
        database.write(session, "half")
        raise RuntimeError

    with database.engine.connect() as connection:
        inbox = database.message_inbox(sessionmaker(connection))
        with pytest.raises(RuntimeError):
            inbox.handle(an_arrival(), fail)
        assert inbox.handle(an_arrival(), lambda session: database.write(session, "whole")) is (
            Handling.HANDLED
        )
        connection.execute(sa.insert(database.effects).values(effect="without an inbox"))
        connection.commit()

    assert database.committed_effects() == ["whole", "without an inbox"]


def test_an_inbox_does_not_join_the_transaction_of_a_session(database: InboxDatabase) -> None:
    with database.sessions() as session:
        database.write(session, "somebody else's")

        with pytest.raises(UnitOfWorkError, match="session is already in a transaction"):
            database.message_inbox(lambda: session).handle(an_arrival(), _fail)

        assert session.in_transaction()
        session.commit()
    assert database.committed_effects() == ["somebody else's"]


def test_an_inbox_does_not_join_the_transaction_of_a_connection(database: InboxDatabase) -> None:
    """It would say that an event was handled before anybody has committed it."""
    with database.engine.connect() as connection, connection.begin():
        sessions = sessionmaker(connection)

        with pytest.raises(UnitOfWorkError, match="connection is already in a transaction"):
            database.message_inbox(sessions).handle(an_arrival(), _fail)


@pytest.fixture
def elsewhere(tmp_path: Path) -> Iterator[InboxDatabase]:
    with inbox_database(create_sqlite_engine(tmp_path / "elsewhere.db")) as database:
        yield database


@pytest.mark.parametrize(
    "write",
    [
        lambda table: sa.insert(table).values(effect="there"),
        lambda table: sa.update(table).values(effect="there"),
        sa.delete,
    ],
    ids=["insert", "update", "delete"],
)
def test_a_write_to_another_database_is_rejected(
    database: InboxDatabase, elsewhere: InboxDatabase, write: Callable[[sa.Table], Any]
) -> None:
    def write_to_both(session: Session) -> None:
        database.write(session, "here")
        session.execute(write(elsewhere.effects))

    sessions = sessionmaker(database.engine, binds={elsewhere.effects: elsewhere.engine})
    with pytest.raises(UnitOfWorkError, match=r"writes to .*elsewhere\.db, which is not committed"):
        database.message_inbox(sessions).handle(an_arrival(), write_to_both)

    assert _nothing_happened(database)
    assert _nothing_happened(elsewhere)


@pytest.mark.parametrize(
    "text",
    [
        "  insert INTO {} (effect) VALUES ('there')",
        "WITH one AS (SELECT 'there' AS effect) INSERT INTO {} (effect) SELECT effect FROM one",
        "WITH one AS (SELECT 1) UPDATE {} SET effect = 'there'",
        "/* of a tracer */ -- and of a person\nINSERT INTO {} (effect) VALUES ('there')",
        "TRUNCATE TABLE {}",
        "COPY {} (effect) FROM STDIN",
    ],
)
def test_a_raw_sql_write_to_another_database_is_rejected(
    sqlite: InboxDatabase, elsewhere: InboxDatabase, text: str
) -> None:
    statement = sa.text(text.format(elsewhere.effects.name))
    there = {"bind": elsewhere.engine}

    with pytest.raises(UnitOfWorkError, match="writes to"):
        sqlite.message_inbox().handle(
            an_arrival(), lambda session: session.execute(statement, bind_arguments=there)
        )

    assert _nothing_happened(sqlite)
    assert _nothing_happened(elsewhere)


def test_a_reused_session_may_write_elsewhere_after_the_handler(
    sqlite: InboxDatabase, elsewhere: InboxDatabase
) -> None:
    session = Session(sqlite.engine, binds={elsewhere.effects: elsewhere.engine})
    sqlite.message_inbox(lambda: session).handle(
        an_arrival(), lambda session: sqlite.write(session, "here")
    )

    with session, session.begin():
        elsewhere.write(session, "there")

    assert elsewhere.committed_effects() == ["there"]


def test_a_handler_may_read_elsewhere(database: InboxDatabase, elsewhere: InboxDatabase) -> None:
    with elsewhere.sessions.begin() as session:
        elsewhere.write(session, "there")

    def copy(session: Session) -> None:
        for effect in session.scalars(sa.select(elsewhere.effects.c.effect)).all():
            database.write(session, effect)

    sessions = sessionmaker(database.engine, binds={elsewhere.effects: elsewhere.engine})

    assert database.message_inbox(sessions).handle(an_arrival(), copy) is Handling.HANDLED
    assert database.committed_effects() == ["there"]


def test_a_connection_lost_in_a_handler_stores_nothing(server: InboxDatabase) -> None:
    name = server.engine.dialect.name

    def be_cut_off(session: Session) -> None:
        server.write(session, "half")
        pid = session.scalar(sa.text(_PIDS[name]))
        administrator = sa.create_engine(server.engine.url, poolclass=sa.NullPool)
        with administrator.connect() as connection:
            connection.exec_driver_sql(_ENDS[name].format(pid))

    inbox = server.message_inbox()
    with pytest.raises(OutboxStoreError) as refusal:
        inbox.handle(an_arrival(), be_cut_off)

    assert refusal.value.retryable
    assert _nothing_happened(server)
    assert (
        inbox.handle(an_arrival(), lambda session: server.write(session, "whole"))
        is Handling.HANDLED
    )
    assert server.committed_effects() == ["whole"]


@pytest.mark.parametrize("has_arrived", [True, False], ids=["committed", "rolled back"])
def test_redelivery_resolves_an_unknown_commit_outcome(
    server: InboxDatabase, monkeypatch: pytest.MonkeyPatch, *, has_arrived: bool
) -> None:
    commit = server.engine.dialect.do_commit

    def lose_the_answer(connection: Any) -> None:  # noqa: ANN401  # a driver's, of any kind
        if has_arrived:
            commit(connection)
        connection.driver_connection.close()
        commit(connection)

    inbox = CachedInbox(inbox=server.message_inbox(), cache=InMemoryInboxCache())
    with monkeypatch.context() as patched:
        patched.setattr(server.engine.dialect, "do_commit", lose_the_answer)
        with pytest.raises(OutboxStoreError) as refusal:
            inbox.handle(an_arrival(), lambda session: server.write(session, "once"))

    assert refusal.value.retryable
    answer = inbox.handle(an_arrival(), lambda session: server.write(session, "once"))
    assert answer is (Handling.REPEATED if has_arrived else Handling.HANDLED)
    assert server.committed_effects() == ["once"]
