"""Per-thread transactions, and store transactions, which are retried only after a conflict."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pymysql
import pytest
import sqlalchemy as sa
from psycopg import errors as psycopg_errors
from sqlalchemy import exc

from pragmatic_ddd.errors import OutboxStoreError, UnitOfWorkError
from pragmatic_ddd_sqlalchemy.backends.selection import outbox_dialect
from pragmatic_ddd_sqlalchemy.connections.engine import create_sqlite_engine
from pragmatic_ddd_sqlalchemy.transactions import SqlAlchemyTransactionOperations, StoreTransactions
from tests.support.databases import outbox_database, sqlite_engine

INSERT = sa.text("INSERT INTO notes (text) VALUES ('x')")


class WorkError(Exception):
    """The work has failed."""


@pytest.fixture
def transactions(tmp_path: Path) -> Iterator[SqlAlchemyTransactionOperations]:
    engine = create_sqlite_engine(tmp_path / "a.db")
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE notes (text)")
    yield SqlAlchemyTransactionOperations(engine)
    engine.dispose()


def _count(transactions: SqlAlchemyTransactionOperations) -> int:
    with transactions.engine.connect() as connection:
        return int(connection.exec_driver_sql("SELECT count(*) FROM notes").scalar_one())


def test_work_is_committed_and_its_result_returned(
    transactions: SqlAlchemyTransactionOperations,
) -> None:
    assert transactions.execute(lambda: transactions.connection.execute(INSERT).rowcount) == 1
    assert _count(transactions) == 1


def test_inner_work_joins_the_outer_transaction(
    transactions: SqlAlchemyTransactionOperations,
) -> None:
    def inner() -> sa.Connection:
        transactions.connection.execute(INSERT)
        return transactions.connection

    def outer() -> None:
        connection = transactions.connection
        assert transactions.execute(inner) is connection
        raise WorkError

    with pytest.raises(WorkError):
        transactions.execute(outer)

    assert _count(transactions) == 0


def test_an_inner_failure_forces_a_rollback(
    transactions: SqlAlchemyTransactionOperations,
) -> None:
    def inner() -> None:
        raise WorkError

    def outer() -> None:
        transactions.connection.execute(INSERT)
        with pytest.raises(WorkError):
            transactions.execute(inner)

    with pytest.raises(UnitOfWorkError, match="rolled back"):
        transactions.execute(outer)

    assert _count(transactions) == 0
    transactions.execute(lambda: transactions.connection.execute(INSERT))
    assert _count(transactions) == 1


def test_there_is_no_connection_outside_execute(
    transactions: SqlAlchemyTransactionOperations,
) -> None:
    assert not transactions.is_active
    assert transactions.execute(lambda: transactions.is_active)
    with pytest.raises(UnitOfWorkError, match="inside execute"):
        _ = transactions.connection


def test_each_thread_has_its_own_transaction(transactions: SqlAlchemyTransactionOperations) -> None:
    seen: list[bool] = []

    def look_from_another_thread() -> None:
        thread = threading.Thread(target=lambda: seen.append(transactions.is_active))
        thread.start()
        thread.join()

    transactions.execute(look_from_another_thread)

    assert seen == [False]


def test_every_connection_is_returned_to_the_pool(
    transactions: SqlAlchemyTransactionOperations,
) -> None:
    def fail() -> None:
        raise WorkError

    for _ in range(20):
        with pytest.raises(WorkError):
            transactions.execute(fail)

    pool = transactions.engine.pool
    assert isinstance(pool, sa.QueuePool)
    assert pool.checkedout() == 0


def test_a_rollback_that_fails_hides_nothing_and_pools_no_broken_connection(
    transactions: SqlAlchemyTransactionOperations,
) -> None:
    def refuse(_: object) -> None:
        raise sa.exc.OperationalError("ROLLBACK", None, ConnectionResetError())

    def fail() -> None:
        transactions.connection.execute(INSERT)
        sa.event.listen(transactions.engine, "rollback", refuse, once=True)
        raise WorkError

    with pytest.raises(WorkError):
        transactions.execute(fail)

    assert _count(transactions) == 0
    assert not transactions.is_active


def test_an_unreachable_database_is_a_store_error(unreachable_engine) -> None:
    transactions = SqlAlchemyTransactionOperations(unreachable_engine)

    with pytest.raises(OutboxStoreError, match="OperationalError"):
        transactions.execute(lambda: None)


DEADLOCK = exc.OperationalError("…", {}, pymysql.err.OperationalError(1213, "deadlock"))
SERIALIZATION = exc.OperationalError("…", {}, psycopg_errors.SerializationFailure("conflict"))
READ_ONLY = exc.InternalError("…", {}, psycopg_errors.ReadOnlySqlTransaction("read-only"))
DISK_FULL = exc.OperationalError("…", {}, psycopg_errors.DiskFull("no space"))


class Work:
    """Inserts a row on each call, and fails the given number of times first."""

    def __init__(self, table: sa.Table, error: Exception, failures: int) -> None:
        self.table = table
        self.error = error
        self.failures = failures
        self.calls = 0

    def __call__(self, connection: sa.Connection) -> int:
        self.calls += 1
        connection.exec_driver_sql("INSERT INTO tries VALUES (1)")
        if self.calls <= self.failures:
            raise self.error
        return self.calls


def _run(tmp_path: Path, error: Exception, failures: int) -> tuple[Work, int | None, int]:
    with outbox_database(sqlite_engine(tmp_path)) as database:
        engine = database.engine
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE tries (n)")
        work = Work(database.table, error, failures)
        own = StoreTransactions(
            engine, outbox_dialect(database.table, engine.dialect), database.table
        )
        result = None
        try:
            result = own.write(work)
        except OutboxStoreError as failure:
            assert failure.__cause__ is error  # noqa: PT017  # the count of rows matters, too
        with engine.connect() as connection:
            rows = connection.exec_driver_sql("SELECT count(*) FROM tries").scalar_one()
        return work, result, rows


@pytest.mark.parametrize("error", [DEADLOCK, SERIALIZATION, READ_ONLY])
def test_a_conflict_is_retried_from_the_beginning(tmp_path: Path, error: Exception) -> None:
    work, result, rows = _run(tmp_path, error, failures=3)

    assert (work.calls, result, rows) == (4, 4, 1)


def test_a_persistent_conflict_is_raised_after_the_last_retry(tmp_path: Path) -> None:
    work, result, rows = _run(tmp_path, DEADLOCK, failures=1000)

    assert (work.calls, result, rows) == (8, None, 0)


def test_any_other_error_is_raised_without_a_retry(tmp_path: Path) -> None:
    work, result, rows = _run(tmp_path, DISK_FULL, failures=1)

    assert (work.calls, result, rows) == (1, None, 0)
