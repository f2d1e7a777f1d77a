"""SQLite engine set-up, and the rejection of unsafe engines."""

import datetime as dt
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import StaticPool

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_sqlalchemy.backends.connection_options import READ_ONLY, reads_only
from pragmatic_ddd_sqlalchemy.connections.engine import (
    create_memory_engine,
    create_sqlite_engine,
    make_sqlite_safe,
    read_only,
    refuse_unsafe,
)
from pragmatic_ddd_sqlalchemy.schema import validate_schema
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.tables import metadata
from pragmatic_ddd_sqlalchemy.transactions import SqlAlchemyTransactionOperations

INSERT = "INSERT INTO notes (text) VALUES ('x')"
COUNT = "SELECT count(*) FROM notes"
_AUTOCOMMIT = {"isolation_level": "AUTOCOMMIT"}


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[sa.Engine]:
    engine = create_sqlite_engine(tmp_path / "a.db", busy_timeout=dt.timedelta(seconds=10))
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE notes (text)")
    yield engine
    engine.dispose()


def _count(engine: sa.Engine) -> int:
    with engine.connect() as connection:
        return int(connection.exec_driver_sql(COUNT).scalar_one())


def test_the_outer_rollback_reverts_a_released_savepoint(engine: sa.Engine, tmp_path: Path) -> None:
    with Session(engine) as session:
        with session.begin_nested():
            session.execute(sa.text(INSERT))
        session.rollback()

    assert _count(sa.create_engine(f"sqlite:///{tmp_path}/a.db", poolclass=sa.NullPool)) == 0


def test_concurrent_read_then_write_transactions_all_succeed(engine: sa.Engine) -> None:
    errors: list[Exception] = []

    def write() -> None:
        try:
            for _ in range(10):
                with engine.begin() as connection:
                    connection.exec_driver_sql(COUNT)
                    time.sleep(0.001)
                    connection.exec_driver_sql(INSERT)
        except Exception as error:  # noqa: BLE001  # whatever it is, the test shows it
            errors.append(error)

    threads = [threading.Thread(target=write) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert errors == []
    assert _count(engine) == 40


def test_a_read_only_session_does_not_block_a_writer(engine: sa.Engine) -> None:
    with Session(read_only(engine)) as session:
        assert session.execute(sa.text(COUNT)).scalar() == 0
        with engine.begin() as connection:
            connection.exec_driver_sql(INSERT)

        assert session.execute(sa.text(COUNT)).scalar() == 0


def test_a_read_only_connection_does_not_wait_for_a_writer(engine: sa.Engine) -> None:
    with engine.begin() as writing:
        writing.exec_driver_sql(INSERT)

        assert _count(read_only(engine)) == 0

    assert _count(read_only(engine)) == 1


def test_read_only_changes_neither_the_engine_nor_its_pool(engine: sa.Engine) -> None:
    reading = read_only(engine)

    assert reading.pool is engine.pool
    with engine.connect() as connection:
        assert not reads_only(connection)


def test_read_only_accepts_an_async_engine() -> None:
    reading = read_only(create_async_engine("sqlite+aiosqlite://"))

    assert isinstance(reading, AsyncEngine)
    assert reading.get_execution_options() == READ_ONLY


@pytest.mark.parametrize("kind", [SqlAlchemyOutboxStore, SqlAlchemyTransactionOperations])
def test_a_read_only_engine_is_rejected_for_the_outbox(kind: type, engine: sa.Engine) -> None:
    with pytest.raises(ConfigurationError, match=r"pass the engine without read_only\(\)"):
        kind(read_only(engine))


def test_sqlite_uses_wal_full_sync_and_a_busy_timeout(engine: sa.Engine) -> None:
    with engine.connect() as connection:
        assert connection.exec_driver_sql("PRAGMA journal_mode").scalar() == "wal"
        assert connection.exec_driver_sql("PRAGMA synchronous").scalar() == 2
        assert connection.exec_driver_sql("PRAGMA busy_timeout").scalar() == 10_000


def test_the_switch_to_wal_waits_for_another_writer(tmp_path: Path) -> None:
    """As when several processes start on a new file: SQLite itself fails without waiting."""
    other = sqlite3.connect(tmp_path / "a.db", isolation_level=None, check_same_thread=False)
    other.executescript("CREATE TABLE t (x); BEGIN IMMEDIATE")
    impatient = create_sqlite_engine(tmp_path / "a.db", busy_timeout=dt.timedelta(seconds=0.05))
    with pytest.raises(sa.exc.OperationalError, match="database is locked"):
        impatient.connect()

    engine = create_sqlite_engine(tmp_path / "a.db")
    release = threading.Timer(0.2, other.close)
    release.start()
    with engine.connect() as connection:
        assert connection.exec_driver_sql("PRAGMA journal_mode").scalar() == "wal"
    release.join()
    engine.dispose()


def test_make_sqlite_safe_is_idempotent(tmp_path: Path) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/a.db")
    with engine.connect():
        pass

    assert make_sqlite_safe(engine) is engine
    assert make_sqlite_safe(engine) is engine

    with engine.begin() as connection:
        assert connection.exec_driver_sql("PRAGMA journal_mode").scalar() == "wal"
    refuse_unsafe(engine)
    engine.dispose()


def test_a_custom_connect_listener_is_still_called(tmp_path: Path) -> None:
    engine = create_sqlite_engine(tmp_path / "a.db")
    asked: list[str] = []

    def look_on(_: sa.Dialect, __: object, arguments: list[str], ___: object) -> None:
        asked.append(arguments[0])

    def connect(_: sa.Dialect, __: object, arguments: list[str], ___: object) -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "b.db", check_same_thread=False)

    sa.event.listen(engine, "do_connect", look_on)
    sa.event.listen(engine, "do_connect", connect)

    with engine.connect() as connection:
        assert connection.exec_driver_sql("PRAGMA database_list").one()[2].endswith("b.db")
    assert asked == [str(tmp_path / "a.db")]
    engine.dispose()


def test_make_sqlite_safe_ignores_other_databases() -> None:
    engine = sa.create_engine("postgresql+psycopg://")

    assert make_sqlite_safe(engine) is engine
    refuse_unsafe(engine)


@pytest.mark.parametrize("kind", [SqlAlchemyOutboxStore, SqlAlchemyTransactionOperations])
def test_an_unsafe_sqlite_engine_is_rejected(kind: type, tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="make_sqlite_safe"):
        kind(sa.create_engine(f"sqlite:///{tmp_path}/a.db"))


@pytest.mark.parametrize("kind", [SqlAlchemyOutboxStore, SqlAlchemyTransactionOperations])
@pytest.mark.parametrize("is_option", [True, False])
def test_an_autocommit_engine_is_rejected(kind: type, *, is_option: bool) -> None:
    url = "postgresql+psycopg://"
    engine = sa.create_engine(url, **({} if is_option else _AUTOCOMMIT))
    if is_option:
        engine = engine.execution_options(**_AUTOCOMMIT)

    with pytest.raises(ConfigurationError, match="AUTOCOMMIT"):
        kind(engine)


def test_thread_bound_transactions_reject_an_async_engine_with_the_fix() -> None:
    asyncio = pytest.importorskip("sqlalchemy.ext.asyncio")
    engine = asyncio.create_async_engine("postgresql+psycopg_async://")

    for variant in (engine, engine.sync_engine):
        with pytest.raises(ConfigurationError, match=r"needs a sync engine.*create_engine\("):
            SqlAlchemyTransactionOperations(variant)


@pytest.mark.parametrize("name", [":memory:", "", "file:x?mode=memory&uri=true"])
def test_create_sqlite_engine_rejects_an_in_memory_name(name: str) -> None:
    with pytest.raises(ConfigurationError, match="create_memory_engine"):
        create_sqlite_engine(name)


def test_an_in_memory_database_works_in_one_thread_but_is_rejected_for_publishers() -> None:
    engine = create_memory_engine()
    metadata.create_all(engine)

    store = SqlAlchemyOutboxStore(engine)
    store.store([a_message("m1")])

    assert store.find("m1") is not None
    with pytest.raises(ConfigurationError, match="in-memory database"):
        refuse_unsafe(engine)
    engine.dispose()


def test_a_static_pool_is_rejected() -> None:
    engine = sa.create_engine("postgresql+psycopg://", poolclass=StaticPool)

    with pytest.raises(ConfigurationError, match="StaticPool"):
        refuse_unsafe(engine)


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, SystemExit])
def test_a_transaction_that_was_interrupted_leaves_no_lock(
    engine: sa.Engine, interrupt: type[BaseException]
) -> None:
    def interrupt_the_insert(*given: object) -> None:
        if str(given[2]).startswith(INSERT):
            raise interrupt

    sa.event.listen(engine, "after_cursor_execute", interrupt_the_insert)
    with pytest.raises(interrupt) as raised, engine.begin() as connection:
        connection.exec_driver_sql(f"{INSERT}, ('y'), ('z') RETURNING text")

    # Its traceback refers to the statement, of which a row is yet to be fetched.
    assert raised.tb is not None
    other = sqlite3.connect(str(engine.url.database), timeout=0)
    other.execute("BEGIN IMMEDIATE")
    assert other.execute(COUNT).fetchall() == [(0,)]
    other.close()


def test_create_sqlite_engine_rejects_a_url() -> None:
    with pytest.raises(ConfigurationError, match="pass a file path"):
        create_sqlite_engine("sqlite:///shop.db")


@pytest.mark.parametrize("url", ["postgresql+psycopg://", "sqlite+aiosqlite://"])
def test_validate_schema_rejects_an_async_engine_with_the_fix(url: str) -> None:
    engine = create_async_engine(url)

    for given in (engine, engine.sync_engine):
        with pytest.raises(ConfigurationError, match=r"is async: .*Application"):
            validate_schema(given)


def test_the_sync_engine_of_an_async_one_is_made_safe() -> None:
    make: Callable[..., object] = make_sqlite_safe
    engine = create_async_engine("sqlite+aiosqlite://")

    with pytest.raises(
        TypeError, match=r"must be a sqlalchemy\.Engine, got .* pass its sync_engine"
    ):
        make(engine)

    assert make(engine.sync_engine) is engine.sync_engine


@pytest.mark.parametrize(
    "use", [SqlAlchemyOutboxStore, validate_schema, make_sqlite_safe, read_only]
)
@pytest.mark.parametrize("given", [None, "sqlite:///shop.db"])
def test_an_argument_that_is_not_an_engine_is_rejected(
    use: Callable[..., object], given: object
) -> None:
    with pytest.raises(TypeError, match=f"must be a sqlalchemy.Engine, got {given!r}"):
        use(given)
