"""Classification of database errors, and their translation into the framework's errors.

Each cause maps to one error::

    stale or deleted row, serialization failure,   ConcurrencyError           retryable
    record changed since the snapshot,
    conflict in Group Replication
    lost connection, deadlock, timeout             OutboxStoreError           retryable
    connection lost during COMMIT                  CommitOutcomeUnknownError  not retryable
    invalid value or statement, failed constraint  RefusedByDatabaseError     not retryable

Errors are classified by the server's code, because drivers disagree about DB-API classes: pg8000
raises ``ProgrammingError`` for a deadlock, asyncpg a plain ``Error`` for an invalid value, and
PyMySQL ``OperationalError`` for a failed CHECK.

A connection is invalidated, so that the pool replaces it, if its database has become read-only or
the server closed it after an oversized packet.
"""

import contextlib
import re
from collections.abc import Iterator
from typing import ClassVar

import sqlalchemy as sa
from sqlalchemy.exc import (
    CompileError,
    DataError,
    DBAPIError,
    DontWrapMixin,
    IntegrityError,
    NotSupportedError,
    OperationalError,
    ProgrammingError,
    SQLAlchemyError,
    StatementError,
)
from sqlalchemy.orm.exc import ObjectDeletedError, StaleDataError

from pragmatic_ddd.application.permanent_failures import mark_permanent
from pragmatic_ddd.errors import (
    CommitOutcomeUnknownError,
    ConcurrencyError,
    InfrastructureError,
    OutboxStoreError,
)

# Strings are PostgreSQL SQLSTATEs, and integers are MySQL or MariaDB error numbers.

# Serialization failure; record changed since the snapshot (MariaDB).
_CONCURRENT_UPDATE = frozenset({"40001", 1020})
_DEADLOCK = 1213
_NO_SUCH_SAVEPOINT = 1305
# MySQL's deadlock has SQLSTATE 40001 too, which only some drivers expose. With 3101, Group
# Replication has rolled back the loser of a conflict.
_SERIALIZATION_FAILURE = _CONCURRENT_UPDATE | {_DEADLOCK, 3101}
_ERROR_DURING_COMMIT = 1180
_DEADLOCK_DURING_COMMIT = re.compile(r"Got error 149\b")  # the storage engine's number
_MISSING_TABLE = frozenset({"42P01", 1146})
# The server closes the connection after this error.
PACKET_TOO_LARGE = 1153

# Also deadlock, lock not available and lock wait timeout.
_CONFLICT = _SERIALIZATION_FAILURE | {"40P01", "55P03", 1205}
# For MySQL: --read-only, a read-only transaction, a read-only InnoDB.
_READ_ONLY = frozenset({"25006", 1290, 1792, 1836})
_SQLITE_BUSY = 5
_SQLITE_READ_ONLY = 8
# Transaction resolution unknown, statement completion unknown, error during COMMIT.
_UNKNOWN_OUTCOME = frozenset({"08007", "40003", _ERROR_DURING_COMMIT})

# Crash shutdown, starting or shutting down; server shutdown. Not 57P01, which PostgreSQL also sends
# to a single session that is terminated.
_SHUTDOWN = frozenset({"57P02", "57P03", 1053})
# Disk full, I/O error; disk full, table full.
_STORAGE_FAILURE = frozenset({"53100", "58030", 1021, 1114})
_SQLITE_STORAGE_FAILURE = (10, 13)  # I/O error, disk full
# Invalid data, limit exceeded; out of range, mixed collations, invalid value (2), too long.
_INVALID_VALUE_STATE_CLASSES = ("22", "54")
_INVALID_VALUE_NUMBERS = frozenset({1264, 1267, 1292, 1366, 1406})

# Unsupported feature, invalid data, constraint, unknown name, syntax or privilege, PL/pgSQL RAISE.
_PERMANENT_STATE_CLASSES = ("0A", "10", "20", "21", "22", "23", "34", "3D", "3F", "42", "44", "P0")
# Unknown column, privilege (2), invalid value, no default, SIGNAL, CHECK (MySQL and MariaDB).
_PERMANENT_NUMBERS = frozenset({1054, 1142, 1143, 1292, 1364, 1644, 3819, 4025, PACKET_TOO_LARGE})
# Failed logins and per-user limits, for which Connector/Python raises ProgrammingError.
_TRANSIENT_NUMBERS = frozenset({1044, 1045, 1203, 1226})
# Connection, rolled back, out of resources, cancelled or timed out, system error.
_OUTAGE_STATE_CLASSES = ("08", "40", "53", "57", "58")
# Also Galera node not ready, interrupted, and timed out (MariaDB and MySQL).
_OUTAGE_NUMBERS = _TRANSIENT_NUMBERS | {_ERROR_DURING_COMMIT, 1047, 1317, 1969, 3024}
_PERMANENT_TYPES = (DataError, IntegrityError, NotSupportedError, ProgrammingError)
# Reports an outdated prepared statement, under the generic SQLSTATE 0A000.
_CHANGED_PLAN = "RevalidateCachedQuery"

# Key in ``Table.info``: the name of the function that returns the table's DDL.
DDL = "pragmatic_ddd.ddl"

_CREATE_OUTBOX = "check the URL, or run your migrations, or `pragmatic-ddd schema --create`"
# PostgreSQL's SQLSTATE, and MySQL's numbers for a database, table, column and global privilege.
_DENIED = frozenset({"42501", 1044, 1142, 1143, 1227})


class RefusedByDatabaseError(OutboxStoreError):
    """The database rejected the statement and would reject it again. Nothing was changed."""

    retryable: ClassVar[bool] = False


class InvalidValueError(OutboxStoreError):
    """A value of the statement is invalid, so the error does not indicate an outage."""

    retryable: ClassVar[bool] = False


class SerializationFailureError(ConcurrencyError, OutboxStoreError):
    """The database rolled back the transaction in favor of a concurrent one. Safe to retry."""


class InsertDisconnectedError(OperationalError, OutboxStoreError):
    """A session lost its connection while inserting events, before COMMIT. Safe to retry.

    Also SQLAlchemy's error, which callers of ``Session.commit()`` expect for a lost connection.
    """


class ColumnValueError(InfrastructureError, DontWrapMixin):
    """A value is invalid for its column type.

    If the value was being written or compared, the statement was not sent. If it was being read,
    the row was not loaded. SQLAlchemy does not wrap this error.

    Attributes:
        column_type: A description of the values that the column holds.
        reason: The value and the rule that it violates.
    """

    def __init__(self, column_type: str, reason: str) -> None:
        super().__init__(column_type, reason)
        self.column_type = column_type
        self.reason = reason

    def __str__(self) -> str:
        return f"invalid value for a column of {self.column_type}: {self.reason}"


def server_code(error: BaseException | None) -> str | int | None:
    """Return the MySQL error number or PostgreSQL SQLSTATE behind a SQLAlchemy error.

    A deadlock that MySQL wraps in its generic error for COMMIT has the number of a deadlock.
    """
    if not isinstance(error, DBAPIError):
        return None
    original, first = error.orig, _first_argument(error)
    for code in (
        getattr(original, "errno", None),  # MariaDB Connector/Python, MySQL Connector/Python
        first if isinstance(first, int) else None,  # PyMySQL, aiomysql, asyncmy, mysqlclient
        getattr(original, "sqlstate", None),  # psycopg, asyncpg
        getattr(original, "pgcode", None),  # psycopg2
        first.get("C") if isinstance(first, dict) else None,  # pg8000
    ):
        if code == _ERROR_DURING_COMMIT and _DEADLOCK_DURING_COMMIT.search(str(original)):
            return _DEADLOCK
        if code and isinstance(code, str | int):
            return code
    return None


def is_conflict(error: BaseException) -> bool:
    """Return whether a transaction failed only because of a concurrent one."""
    return server_code(error) in _CONFLICT


def is_aborted_by_peer(error: BaseException | None) -> bool:
    """Return whether this is a serialization failure or a deadlock, rather than a lock timeout."""
    if error is not None and server_code(error) == _NO_SUCH_SAVEPOINT:
        # MySQL drops the savepoints with the transaction, so the rollback to one hides the reason.
        earlier = error.__context__
        while earlier is not None and not isinstance(earlier, DBAPIError):
            earlier = earlier.__context__
        return is_aborted_by_peer(earlier)
    return server_code(error) in {*_SERIALIZATION_FAILURE, "40P01"}


def is_unique_violation(error: BaseException | None) -> bool:
    """Return whether a database server has rejected a duplicate key."""
    return server_code(error) in {"23505", 1062}


def is_denied(error: DBAPIError) -> bool:
    """Return whether the user lacks a privilege."""
    return server_code(error) in _DENIED


def is_read_only(error: BaseException | None) -> bool:
    """Return whether a write failed because the transaction or the server is read-only."""
    return _sqlite_code(error) == _SQLITE_READ_ONLY or server_code(error) in _READ_ONLY


def is_sqlite_locked(error: BaseException | None) -> bool:
    """Return whether another connection has kept a SQLite database locked for too long."""
    return _sqlite_code(error) == _SQLITE_BUSY


def is_shutdown(error: BaseException | None) -> bool:
    """Return whether the server has reported that it is shutting down."""
    return server_code(error) in _SHUTDOWN


def is_storage_failure(error: BaseException | None) -> bool:
    """Return whether the database's disk is full or has failed."""
    return _sqlite_code(error) in _SQLITE_STORAGE_FAILURE or server_code(error) in _STORAGE_FAILURE


def is_invalid_value(error: DBAPIError) -> bool:
    """Return whether the database rejected a value, and might accept the statement with another."""
    code = server_code(error)
    if isinstance(code, str):
        return code.startswith(_INVALID_VALUE_STATE_CLASSES)
    return code in _INVALID_VALUE_NUMBERS


def is_permanent(error: DBAPIError) -> bool:
    """Return whether the database would reject the same statement again."""
    code = server_code(error)
    if code in _PERMANENT_NUMBERS:
        return True
    if error.connection_invalidated or is_conflict(error) or is_read_only(error):
        return False
    if isinstance(code, str):
        return code.startswith(_PERMANENT_STATE_CLASSES) and _routine(error) != _CHANGED_PLAN
    return code not in _TRANSIENT_NUMBERS and isinstance(error, _PERMANENT_TYPES)


def is_commit_outcome_unknown(error: BaseException) -> bool:
    """Return whether the transaction may be committed although ``commit()`` raised this error.

    For SQLAlchemy's errors from the ``commit()`` of a session or connection. Units of work raise
    ``CommitOutcomeUnknownError`` instead, for which this returns true as well.
    """
    if not isinstance(error, DBAPIError):
        return isinstance(error, CommitOutcomeUnknownError)
    is_unconfirmed = error.connection_invalidated or server_code(error) in _UNKNOWN_OUTCOME
    return is_unconfirmed and error.statement is None


@contextlib.contextmanager
def conflicts_translated() -> Iterator[None]:
    """Raise ``ConcurrencyError`` for a concurrent modification. Other errors pass through."""
    try:
        yield
    except (StaleDataError, ObjectDeletedError) as error:
        cause = "another transaction has changed or removed the aggregate; load it and try again"
        raise ConcurrencyError(f"{cause}: {error}") from error
    except DBAPIError as error:
        if server_code(error) in _CONCURRENT_UPDATE:
            raise ConcurrencyError(f"{type(error.orig).__name__}: {error.orig}") from error
        raise


@contextlib.contextmanager
def translated(
    connection: sa.Connection | None = None, table: sa.Table | None = None
) -> Iterator[None]:
    """Translate every SQLAlchemy error into an ``OutboxStoreError``.

    Args:
        connection: Invalidated if the error shows that it is unusable.
        table: The table in use. If it does not exist, the error explains how to create it.
    """
    try:
        yield
    except SQLAlchemyError as error:
        raise translate_error(error, connection, table) from error


def translate_error(
    error: SQLAlchemyError, connection: sa.Connection | None, table: sa.Table | None
) -> OutboxStoreError:
    """Return the error that ``translated`` would raise, with the same side effects."""
    if table is not None and isinstance(error, StatementError):
        error.hide_parameters = True  # keeps payloads out of tracebacks
    if not isinstance(error, DBAPIError):
        kind = InvalidValueError if isinstance(error, StatementError) else OutboxStoreError
        result = kind(f"{type(error).__name__}: {error}")
    else:
        if connection is not None:
            _invalidate_if_unusable(connection, error)
        result = _translate_driver_error(error, table)
    return mark_permanent(result) if _needs_repair(error) else result


def with_notes(text: str, error: BaseException) -> str:
    """Put an error's notes, such as the timeout that has caused it, before a message."""
    return ": ".join([*getattr(error, "__notes__", ()), text])


def unknown_outcome(error: BaseException) -> CommitOutcomeUnknownError:
    """Return the error for a commit that failed after COMMIT may have reached the database."""
    cause = getattr(error, "orig", error)
    return CommitOutcomeUnknownError(
        "the transaction may have been committed, together with its events; check whether the "
        f"change is stored before retrying ({type(cause).__name__}: {cause})"
    )


def _needs_repair(error: SQLAlchemyError) -> bool:
    """Return whether a statement has failed for a reason that is not known to end by itself.

    It decides only the log level, so unlike ``is_permanent``, it includes unknown errors: SQLite
    and MySQL's drivers raise ``OperationalError`` for most mistakes in a statement.
    """
    if not isinstance(error, DBAPIError):
        return isinstance(error, StatementError | CompileError)
    if error.statement is None or error.connection_invalidated:
        return False
    checks = is_conflict, is_aborted_by_peer, is_read_only, is_shutdown, is_storage_failure
    if is_sqlite_locked(error) or any(check(error) for check in checks):
        return False
    code = server_code(error)
    if isinstance(code, str):
        return not code.startswith(_OUTAGE_STATE_CLASSES) and _routine(error) != _CHANGED_PLAN
    return code not in _OUTAGE_NUMBERS


def _invalidate_if_unusable(connection: sa.Connection, error: BaseException) -> None:
    """Invalidate an unusable connection, in case its engine has no failover listeners."""
    if _is_unusable_after(error) and not connection.closed and not connection.invalidated:
        connection.invalidate(error)


def _is_unusable_after(error: BaseException) -> bool:
    return is_read_only(error) or server_code(error) == PACKET_TOO_LARGE


def _translate_driver_error(error: DBAPIError, table: sa.Table | None) -> OutboxStoreError:
    text = with_notes(f"{type(error.orig).__name__}: {error.orig}", error)
    if table is not None and _is_missing(table, error):
        statements = table.info.get(DDL, "ddl")
        fix = f"create it with the statements from {statements}()"
        text += f"; table {table.fullname} does not exist: {fix}"
        kind = RefusedByDatabaseError if is_permanent(error) else OutboxStoreError
        # Without further options, that command creates only the outbox.
        return kind(text).with_fix(
            fix, command_line=_CREATE_OUTBOX if statements == "ddl" else None
        )
    code = server_code(error)
    if code in _SERIALIZATION_FAILURE:
        return SerializationFailureError(text)
    if code == PACKET_TOO_LARGE:
        text += "; increase max_allowed_packet or reduce the size of the data"
    elif is_read_only(error):
        text += (
            "; if the session routes to replicas, its get_bind() must return the primary for "
            "Insert, Update and Delete"
        )
    if is_permanent(error):
        return RefusedByDatabaseError(text)
    return InvalidValueError(text) if is_invalid_value(error) else OutboxStoreError(text)


def _is_missing(table: sa.Table, error: DBAPIError) -> bool:
    text = str(error.orig)
    is_missing_table = server_code(error) in _MISSING_TABLE or "no such table: " in text
    return is_missing_table and table.name in text


def _sqlite_code(error: BaseException | None) -> int:
    """Return SQLite's primary result code, which is the lowest byte of the extended one."""
    return getattr(getattr(error, "orig", None), "sqlite_errorcode", 0) & 0xFF


def _first_argument(error: DBAPIError) -> object:
    return next(iter(getattr(error.orig, "args", ())), None)


def _routine(error: DBAPIError) -> object:
    """Return the name of the PostgreSQL function that reported the error."""
    first = _first_argument(error)
    if isinstance(first, dict):  # pg8000
        return first.get("R")
    if diagnostic := getattr(error.orig, "diag", None):  # psycopg, psycopg2
        return diagnostic.source_function
    cause = getattr(error.orig, "__cause__", None)  # asyncpg
    return getattr(cause, "server_source_function", None)


def is_permission_error(error: BaseException) -> bool:
    """Return whether a missing privilege has caused a store's error."""
    return isinstance(error.__cause__, DBAPIError) and is_denied(error.__cause__)


def is_missing_table_error(error: BaseException, table: sa.Table) -> bool:
    """Return whether the absence of this table has caused a store's error."""
    return isinstance(error.__cause__, DBAPIError) and _is_missing(table, error.__cause__)
