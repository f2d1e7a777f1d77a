"""Classification of database errors, and their translation into the framework's errors.

Each cause maps to one error::

    stale or deleted row, serialization failure,   ConcurrencyError           retryable
    record changed since the snapshot,
    conflict in Group Replication
    lost connection, deadlock, timeout             OutboxStoreError           retryable
    any error of a creator or do_connect listener  OutboxStoreError           retryable
    anything but a refusal once COMMIT is sent     CommitOutcomeUnknownError  not retryable
    invalid value or statement, failed constraint  RefusedByDatabaseError     not retryable

The back ends classify errors by the server's code, because drivers disagree about DB-API classes:
pg8000 raises ``ProgrammingError`` for a deadlock, asyncpg a plain ``Error`` for an invalid value,
and PyMySQL ``OperationalError`` for a failed CHECK.

A connection is invalidated, so that the pool replaces it, if its database has become read-only or
the server closed it after an oversized packet.
"""

import contextlib
from collections.abc import Iterator

import sqlalchemy as sa
from sqlalchemy.exc import (
    CompileError,
    DataError,
    DBAPIError,
    IntegrityError,
    NotSupportedError,
    ProgrammingError,
    SQLAlchemyError,
    StatementError,
)
from sqlalchemy.orm.exc import ObjectDeletedError, StaleDataError

from pragmatic_ddd._redaction import redacted_text
from pragmatic_ddd.application.logs.permanent_failures import mark_permanent
from pragmatic_ddd.errors import (
    CommitOutcomeUnknownError,
    ConcurrencyError,
    OutboxStoreError,
    VersionMismatchError,
)
from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import Cause
from pragmatic_ddd_sqlalchemy.backends.selection import ERROR_CLASSIFIERS
from pragmatic_ddd_sqlalchemy.primitives.error_origins import (
    is_from_commit,
    is_network_error,
    is_unwrapped_driver_error,
)
from pragmatic_ddd_sqlalchemy.primitives.error_types import (
    ColumnValueError,
    InsertDisconnectedError,
    InvalidValueError,
    RefusedByDatabaseError,
    SerializationFailureError,
    also_matching,
)
from pragmatic_ddd_sqlalchemy.tables import DDL

__all__ = [
    "ColumnValueError",
    "InsertDisconnectedError",
    "InvalidValueError",
    "RefusedByDatabaseError",
    "SerializationFailureError",
]

_CONFLICT = Cause.ABORTED_BY_PEER | Cause.LOCK_TIMEOUT
_ENDS_BY_ITSELF = (
    _CONFLICT
    | Cause.DATABASE_LOCKED
    | Cause.READ_ONLY
    | Cause.SHUTDOWN
    | Cause.STORAGE_FAILURE
    | Cause.OUTAGE
)
_PERMANENT_TYPES = (DataError, IntegrityError, NotSupportedError, ProgrammingError)

_CREATE_OUTBOX = "check the URL, or run your migrations, or `pragmatic-ddd schema --create`"
POOLER_ADVICE = (
    "behind PgBouncer in transaction mode, set its max_prepared_statements (1.21 or later), or "
    "disable prepared statements in the engine's connect_args: {'prepare_threshold': None} for "
    "psycopg; {'statement_cache_size': 0, 'prepared_statement_cache_size': 0, "
    "'prepared_statement_name_func': lambda: ''} for asyncpg"
)


def causes_of(error: BaseException | None) -> Cause:
    """Classify a SQLAlchemy error. It does not name its database, but their codes all differ."""
    causes = Cause.UNKNOWN
    if isinstance(error, DBAPIError):
        for classify in ERROR_CLASSIFIERS:
            causes |= classify(error)
    return causes


def is_conflict(error: BaseException) -> bool:
    """Return whether a transaction failed only because of a concurrent one."""
    return bool(causes_of(error) & _CONFLICT)


def is_aborted_by_peer(error: BaseException | None) -> bool:
    """Return whether this is a serialization failure or a deadlock, rather than a lock timeout."""
    return Cause.ABORTED_BY_PEER in causes_of(_reason(error))


def is_stale_write(error: DBAPIError) -> bool:
    """Return whether the database has found a conflict that the version check usually finds."""
    return Cause.STALE_WRITE in causes_of(_reason(error))


def _reason(error: BaseException | None) -> BaseException | None:
    """Return the error, or the earlier one that a failed rollback to a savepoint hides."""
    if error is None or Cause.LOST_SAVEPOINT not in causes_of(error):
        return error
    earlier = error.__context__
    while earlier is not None and not isinstance(earlier, DBAPIError):
        earlier = earlier.__context__
    return _reason(earlier)


def is_unique_violation(error: BaseException | None) -> bool:
    """Return whether a database server has rejected a duplicate key."""
    return Cause.DUPLICATE_KEY in causes_of(error)


def is_denied(error: DBAPIError) -> bool:
    """Return whether the user lacks a privilege."""
    return Cause.DENIED in causes_of(error)


def is_read_only(error: BaseException | None) -> bool:
    """Return whether a write failed because the transaction or the server is read-only."""
    return Cause.READ_ONLY in causes_of(error)


def is_changed_table(error: BaseException | None) -> bool:
    """Return whether DDL has changed a table since the transaction's snapshot began."""
    return Cause.CHANGED_TABLE in causes_of(error)


def is_database_locked(error: BaseException | None) -> bool:
    """Return whether another connection has kept the whole database locked for too long."""
    return Cause.DATABASE_LOCKED in causes_of(error)


def is_shutdown(error: BaseException | None) -> bool:
    """Return whether the server has reported that it is shutting down."""
    return Cause.SHUTDOWN in causes_of(error)


def is_storage_failure(error: BaseException | None) -> bool:
    """Return whether the database's disk is full or has failed."""
    return Cause.STORAGE_FAILURE in causes_of(error)


def is_too_many_connections(error: BaseException | None) -> bool:
    """Return whether a limit has refused a new connection. It may be the driver's own error."""
    if isinstance(error, Exception) and not isinstance(error, DBAPIError):
        error = DBAPIError(None, None, error)
    return Cause.TOO_MANY_CONNECTIONS in causes_of(error)


def is_invalid_value(error: DBAPIError) -> bool:
    """Return whether the database rejected a value, and might accept the statement with another."""
    return Cause.INVALID_VALUE in causes_of(error)


def is_permanent(error: DBAPIError) -> bool:
    """Return whether the database would reject the same statement again."""
    causes = causes_of(error)
    if Cause.PERMANENT in causes:
        return True
    if error.connection_invalidated or causes & (_CONFLICT | Cause.READ_ONLY | Cause.TRANSIENT):
        return False
    return isinstance(error, _PERMANENT_TYPES)


def is_commit_outcome_unknown(error: BaseException) -> bool:
    """Return whether the transaction may be committed although ``commit()`` raised this error.

    For any error from the ``commit()`` of a session or connection, such as a driver's timeout.
    Units of work raise ``CommitOutcomeUnknownError`` instead, for which this returns true as well.
    """
    # This needs no traceback, which an error from another process has lost.
    is_lost = isinstance(error, DBAPIError) and error.connection_invalidated and not error.statement
    return is_lost or isinstance(error, CommitOutcomeUnknownError) or is_unconfirmed_commit(error)


def is_unconfirmed_commit(error: BaseException | None) -> bool:
    """Return whether the driver has failed to commit, other than by the server's refusal."""
    if error is None or not is_from_commit(error):
        return False
    # A ``handle_error`` listener may have replaced SQLAlchemy's error.
    if isinstance(error, DBAPIError):
        response = error
    else:
        response = DBAPIError(None, None, error.__cause__ or error)
    is_refused = isinstance(response, IntegrityError) or Cause.REFUSED_COMMIT in causes_of(response)
    return response.connection_invalidated or not is_refused


def is_retryable_conflict(error: BaseException | None) -> bool:
    """Return whether an error is a conflict that a retry with reloaded aggregates can resolve."""
    return isinstance(error, ConcurrencyError) and not isinstance(error, VersionMismatchError)


@contextlib.contextmanager
def conflicts_translated() -> Iterator[None]:
    """Raise ``ConcurrencyError`` for a concurrent modification. Other errors pass through."""
    try:
        yield
    except DBAPIError as error:  # first: it may be a StaleDataError whose text has the parameters
        if Cause.CONCURRENT_UPDATE in causes_of(error):
            raise ConcurrencyError(_describe(error)) from error
        if (hidden := _reason(error)) and Cause.CONCURRENT_UPDATE in causes_of(hidden):
            raise SerializationFailureError(_describe(hidden)) from error
        raise
    except (StaleDataError, ObjectDeletedError) as error:
        cause = "another transaction has changed or removed the aggregate; load it and try again"
        raise ConcurrencyError(f"{cause}: {error}") from error


@contextlib.contextmanager
def translated(
    connection: sa.Connection | None = None, table: sa.Table | None = None
) -> Iterator[None]:
    """Translate every error of SQLAlchemy or its connections into an ``OutboxStoreError``.

    Args:
        connection: Invalidated if the error shows that it is unusable.
        table: The table in use. If it does not exist, the error explains how to create it.
    """
    try:
        yield
    except SQLAlchemyError as error:
        raise translate_error(error, connection, table) from error
    except Exception:
        # The workers that use the library's tables must recognize every outage.
        with unwrapped_translated(may_lose_class=table is not None):
            raise


@contextlib.contextmanager
def unwrapped_translated(*, may_lose_class: bool = False) -> Iterator[None]:
    """Translate only the connection errors that SQLAlchemy does not wrap, such as a creator's.

    Args:
        may_lose_class: Translate an error even if the result cannot match its class too.
    """
    try:
        yield
    except Exception as error:
        if not is_unwrapped_driver_error(error):
            raise
        outage = also_matching(OutboxStoreError, _describe(error), error)
        if not (may_lose_class or isinstance(outage, type(error))):
            raise
        if isinstance(outage, type(error)) and not is_network_error(error):
            outage.args = error.args  # the application reads those of its own error
        raise outage from error


@contextlib.contextmanager
def commit_translated(connection: sa.Connection | None = None) -> Iterator[None]:
    """Like ``translated``, for a block that commits."""
    try:
        yield
    except Exception as error:
        if is_unconfirmed_commit(error):
            raise unknown_outcome(error) from error
        with translated(connection):
            raise


@contextlib.contextmanager
def unconfirmed_commit_reported() -> Iterator[None]:
    """Raise ``CommitOutcomeUnknownError`` where the other errors of a commit are not translated."""
    try:
        yield
    except Exception as error:
        if not is_unconfirmed_commit(error):
            raise
        raise unknown_outcome(error, keeps_class=True) from error


def translate_error(
    error: SQLAlchemyError, connection: sa.Connection | None, table: sa.Table | None
) -> OutboxStoreError:
    """Return the error that ``translated`` would raise, with the same side effects."""
    if table is not None and isinstance(error, StatementError):
        error.hide_parameters = True  # keeps payloads out of tracebacks
    if not isinstance(error, DBAPIError):
        kind = InvalidValueError if isinstance(error, StatementError) else OutboxStoreError
        result = kind(redacted_text(f"{type(error).__name__}: {error}", error))
    else:
        if connection is not None:
            _invalidate_if_unusable(connection, error)
        result = _translate_driver_error(error, table)
    return mark_permanent(result) if _needs_repair(error) else result


def with_notes(text: str, error: BaseException) -> str:
    """Put an error's notes, such as the timeout that has caused it, before a message."""
    return ": ".join([*getattr(error, "__notes__", ()), text])


def unknown_outcome(error: Exception, *, keeps_class: bool = False) -> CommitOutcomeUnknownError:
    """Return the error for a commit that failed after COMMIT may have reached the database.

    Args:
        error: The result also matches its class, unless ``translated`` would replace that.
        keeps_class: Whether the caller's other errors are not translated either.
    """
    message = (
        "the transaction may have been committed, together with its events; check whether the "
        f"change is stored before retrying ({_describe(error)})"
    )
    if isinstance(error, SQLAlchemyError) and not keeps_class:
        return CommitOutcomeUnknownError(message)
    return also_matching(CommitOutcomeUnknownError, message, error)


def _describe(error: BaseException) -> str:
    cause = getattr(error, "orig", error)
    text = f"{type(cause).__name__}: {cause}".removesuffix(": ")  # a timeout may have no message
    return redacted_text(text, error)


def _needs_repair(error: SQLAlchemyError) -> bool:
    """Return whether a statement has failed for a reason that is not known to end by itself.

    It decides only the log level, so unlike ``is_permanent``, it includes unknown errors: SQLite
    and MySQL's drivers raise ``OperationalError`` for most mistakes in a statement.
    """
    if not isinstance(error, DBAPIError):
        return isinstance(error, StatementError | CompileError)
    if error.statement is None or error.connection_invalidated:
        return False
    return not (causes_of(error) & _ENDS_BY_ITSELF or is_aborted_by_peer(error))


def _invalidate_if_unusable(connection: sa.Connection, error: BaseException) -> None:
    """Invalidate an unusable connection, in case its engine has no failover listeners."""
    if _is_unusable_after(error) and not connection.closed and not connection.invalidated:
        connection.invalidate(error)


def _is_unusable_after(error: BaseException) -> bool:
    return bool(causes_of(error) & (Cause.READ_ONLY | Cause.PACKET_TOO_LARGE))


def _translate_driver_error(error: DBAPIError, table: sa.Table | None) -> OutboxStoreError:
    text = with_notes(_describe(error), error)
    if table is not None and _is_missing(table, error):
        statements = table.info.get(DDL, "ddl")
        fix = f"create it with the statements from {statements}()"
        text += f"; table {table.fullname} does not exist: {fix}"
        kind = RefusedByDatabaseError if is_permanent(error) else OutboxStoreError
        # Without further options, that command creates only the outbox.
        return kind(text).with_fix(
            fix, command_line=_CREATE_OUTBOX if statements == "ddl" else None
        )
    causes = causes_of(error)
    if Cause.SERIALIZATION_FAILURE in causes:
        return SerializationFailureError(text)
    if Cause.PACKET_TOO_LARGE in causes:
        text += "; increase max_allowed_packet or reduce the size of the data"
    elif Cause.SHARED_SESSION in causes:
        text += f"; {POOLER_ADVICE}"
    elif is_read_only(error):
        text += (
            "; the database is read-only, as it is during a failover. If this persists, check that "
            "the URL leads to the primary, and that a session's get_bind() sends no write to a "
            "replica"
        )
    if is_permanent(error):
        return RefusedByDatabaseError(text)
    return InvalidValueError(text) if is_invalid_value(error) else OutboxStoreError(text)


def _is_missing(table: sa.Table, error: DBAPIError) -> bool:
    return Cause.MISSING_TABLE in causes_of(error) and table.name in str(error.orig)


def is_permission_error(error: BaseException) -> bool:
    """Return whether a missing privilege has caused a store's error."""
    return isinstance(error.__cause__, DBAPIError) and is_denied(error.__cause__)


def is_missing_table_error(error: BaseException, table: sa.Table) -> bool:
    """Return whether the absence of this table has caused a store's error."""
    return isinstance(error.__cause__, DBAPIError) and _is_missing(table, error.__cause__)
