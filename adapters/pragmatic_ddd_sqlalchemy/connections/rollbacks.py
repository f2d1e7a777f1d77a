"""Transactions that the database has rolled back by itself, while their client goes on.

    UPDATE ── deadlock: all of it is rolled back ── error swallowed ──▶ INSERT, COMMIT

PostgreSQL then refuses every further statement, but not the COMMIT: it rolls back, and says so in
a word that drivers pass over. MySQL and MariaDB begin anew in silence, and SQLite commits each
statement by itself: events of changes that are gone would be stored.
"""

import functools
from weakref import WeakSet

import attrs
import sqlalchemy as sa
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy.connections.engine import commits_each_statement
from pragmatic_ddd_sqlalchemy.errors import server_code

_MYSQL = ("mysql", "mariadb")
_FORGETFUL = (*_MYSQL, "sqlite")  # which go on as if nothing had happened
# Record changed since the snapshot, lock table full, deadlock.
_UNDOING_CODES = frozenset({1020, 1206, 1213})
# Lock wait timeout: only where innodb_rollback_on_timeout is set.
_TIMEOUT_CODE = 1205
# Of the libpq, in both drivers that have it: in no transaction, and in one that has failed.
_NONE, _FAILED = 0, 3
_NOTHING_LEFT = (
    "after an error, or a statement that has ended it, nothing is left of this transaction to be "
    "committed: roll back, and repeat it"
)


@attrs.frozen
class _Suspects:
    """Root transactions that met an error, and those of them that are gone, or may be."""

    dialects: "WeakSet[sa.Dialect]" = attrs.field(factory=WeakSet)
    with_error: "WeakSet[sa.RootTransaction]" = attrs.field(factory=WeakSet)
    undone: "WeakSet[sa.RootTransaction]" = attrs.field(factory=WeakSet)
    timed_out: "WeakSet[sa.RootTransaction]" = attrs.field(factory=WeakSet)

    def note(self, context: ExceptionContext) -> None:
        connection = context.connection
        transaction = None if connection is None else connection.get_transaction()
        if connection is None or transaction is None or connection.invalidated:
            return
        self.with_error.add(transaction)
        if connection.dialect.name in _MYSQL:
            code = server_code(context.sqlalchemy_exception)
            if code in _UNDOING_CODES:
                self.undone.add(transaction)
            elif code == _TIMEOUT_CODE:
                self.timed_out.add(transaction)
        elif connection.dialect.name == "sqlite" and not _is_in_transaction(connection):
            self.undone.add(transaction)


@functools.cache
def _suspects() -> _Suspects:
    return _Suspects()


def watch_errors(dialect: sa.Dialect) -> None:
    """Track which transactions of one engine meet an error, without changing it. Idempotent."""
    suspects = _suspects()
    if dialect not in suspects.dialects:
        sa.event.listen(dialect, "handle_error", suspects.note)
        suspects.dialects.add(dialect)


def refuse_undone(connection: sa.Connection) -> None:
    """Raise where the database has undone what was written in the connection's transaction.

    Raises:
        OutboxStoreError: The transaction must be rolled back, and may be repeated.
    """
    if connection.dialect.name not in _FORGETFUL:
        return
    watch_errors(connection.dialect)  # store_in() accepts a connection of any engine
    transaction, suspects = connection.get_transaction(), _suspects()
    is_undone = transaction in suspects.undone or (
        transaction in suspects.timed_out and _rolls_back_on_timeout(connection)
    )
    if is_undone:
        raise OutboxStoreError(
            "after an error the database has rolled back all of this transaction, not only the "
            "statement or savepoint that failed: roll back, and repeat it"
        )


def refuse_empty_commit(connection: sa.Connection) -> None:
    """Raise where a commit would not commit what was written.

    It asks a server only after an error, and so it may stand before every commit. Not noticed:
    a rollback of a SQLite engine that was not made safe, which looks like one that has not begun.

    Raises:
        OutboxStoreError: The transaction must be rolled back, and may be repeated.
    """
    if connection.dialect.name == "postgresql" and _transaction_status(connection) == _FAILED:
        raise OutboxStoreError(_NOTHING_LEFT)
    if connection.get_transaction() not in _suspects().with_error:
        return
    if commits_each_statement(connection) or _begins_late(connection):
        return
    refuse_undone(connection)
    if _transaction_status(connection) is None:  # asyncpg
        refuse_rolling_back(connection)


def refuse_rolling_back(connection: sa.Connection) -> None:
    """Raise where PostgreSQL would roll back when it is told to commit.

    For who has nothing more to write, and would not be refused: see ``refuse_undone``.

    Raises:
        OutboxStoreError: The transaction must be rolled back, and may be repeated.
    """
    if connection.dialect.name == "postgresql" and not _is_whole(connection):
        raise OutboxStoreError(_NOTHING_LEFT)


def _begins_late(connection: sa.Connection) -> bool:
    """Say whether SQLite's driver begins with the first write: in no transaction is not undone."""
    if connection.dialect.name != "sqlite":
        return False
    return getattr(connection.connection.driver_connection, "isolation_level", None) is not None


def _is_whole(connection: sa.Connection) -> bool:
    status = _transaction_status(connection)
    if status is not None:
        return status not in (_NONE, _FAILED)
    try:
        connection.execute(sa.text("SELECT 1"))
    except DBAPIError:
        return False
    return True


def _transaction_status(connection: sa.Connection) -> int | None:
    """Return what the driver knows without asking the server; ``None``: nothing."""
    info = getattr(connection.connection.driver_connection, "info", None)
    status: int | None = getattr(info, "transaction_status", None)
    return status


def _rolls_back_on_timeout(connection: sa.Connection) -> bool:
    return bool(connection.execute(sa.text("SELECT @@innodb_rollback_on_timeout")).scalar())


def _is_in_transaction(connection: sa.Connection) -> bool:
    driver_connection = connection.connection.driver_connection
    return driver_connection is None or bool(getattr(driver_connection, "in_transaction", True))
