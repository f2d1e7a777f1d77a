"""SQLAlchemy's errors as the framework's: the one place where they are translated.

    a stale or deleted row, a serialization      ConcurrencyError      of a unit of work,
    failure, a record changed since the snapshot                       retryable
    connection lost, deadlock, timeout, …        OutboxStoreError      retryable
    connection lost during COMMIT                CommitOutcomeUnknownError  final
    a value, a constraint or a statement that    RefusedByDatabaseError  final
    the database will refuse again

A connection that has turned out to be of no more use (to a server, or a file, that has become
read-only, or that hung up on a packet too large) is invalidated, so that the pool opens a new one.
"""

import contextlib
from collections.abc import Iterator
from typing import ClassVar

import sqlalchemy as sa
from sqlalchemy.exc import (
    DBAPIError,
    DontWrapMixin,
    OperationalError,
    SQLAlchemyError,
    StatementError,
)
from sqlalchemy.orm.exc import ObjectDeletedError, StaleDataError

from pragmatic_ddd.errors import (
    CommitOutcomeUnknownError,
    ConcurrencyError,
    InfrastructureError,
    OutboxStoreError,
)
from pragmatic_ddd_sqlalchemy.driver_errors import (
    LOST_RACE,
    MISSING_TABLE,
    PACKET_TOO_LARGE,
    SERIALIZATION_FAILURE,
    is_permanent,
    is_read_only,
    server_code,
)

# What a table says in its info of the function that has the statements which create it.
DDL = "pragmatic_ddd.ddl"


class RefusedByDatabaseError(OutboxStoreError):
    """The database has refused this and would refuse it again; nothing was changed."""

    retryable: ClassVar[bool] = False


class SerializationFailureError(ConcurrencyError, OutboxStoreError):
    """The database rolled back the transaction in favor of a concurrent one. Safe to retry."""


class InsertDisconnectedError(OperationalError, OutboxStoreError):
    """A session lost its connection while inserting events, before COMMIT. Safe to retry.

    Also SQLAlchemy's error, which callers of ``Session.commit()`` expect for a lost connection.
    """


class ColumnValueError(InfrastructureError, DontWrapMixin):
    """A value does not fit the type of its column, or what is stored there is none of its values.

    Written or compared: the statement was not sent. Read: the row was not loaded. SQLAlchemy
    lets it out as it is.

    Attributes:
        column_type: What the column holds, in words.
        reason: The value and the rule.
    """

    def __init__(self, column_type: str, reason: str) -> None:
        super().__init__(column_type, reason)
        self.column_type = column_type
        self.reason = reason

    def __str__(self) -> str:
        return f"a column of {self.column_type}: {self.reason}"


@contextlib.contextmanager
def lost_races_told() -> Iterator[None]:
    """Let a ConcurrencyError out where somebody else was faster; other errors as they are."""
    try:
        yield
    except (StaleDataError, ObjectDeletedError) as error:
        raise ConcurrencyError(str(error)) from error
    except DBAPIError as error:
        if server_code(error) in LOST_RACE:
            raise ConcurrencyError(f"{type(error.orig).__name__}: {error.orig}") from error
        raise


@contextlib.contextmanager
def translated(
    connection: sa.Connection | None = None, table: sa.Table | None = None
) -> Iterator[None]:
    """Let the framework's errors out, and no SQLAlchemy error.

    Args:
        connection: Invalidated when the error says that it is of no more use.
        table: The outbox, or whatever else is used; where the error says that it does not exist,
            what to do is added.
    """
    try:
        yield
    except SQLAlchemyError as error:
        raise translation(error, connection, table) from error


def translation(
    error: SQLAlchemyError, connection: sa.Connection | None, table: sa.Table | None
) -> OutboxStoreError:
    """Return what ``translated`` raises instead of an error, and do what it does."""
    if table is not None and isinstance(error, StatementError):
        error.hide_parameters = True  # keeps payloads out of tracebacks
    if not isinstance(error, DBAPIError):
        return OutboxStoreError(f"{type(error).__name__}: {error}")
    if connection is not None:
        _invalidate_if_useless(connection, error)
    return _translation_of_driver(error, table)


def unknown_outcome(error: BaseException) -> CommitOutcomeUnknownError:
    """Return the error for a commit that failed after COMMIT may have reached the database."""
    cause = getattr(error, "orig", error)
    return CommitOutcomeUnknownError(
        "the transaction may have been committed, together with its events; check whether the "
        f"change is stored before retrying ({type(cause).__name__}: {cause})"
    )


def _invalidate_if_useless(connection: sa.Connection, error: BaseException) -> None:
    """Have the pool replace a connection of an engine that does not do so by itself."""
    if _is_useless_after(error) and not connection.closed and not connection.invalidated:
        connection.invalidate(error)


def _is_useless_after(error: BaseException) -> bool:
    return is_read_only(error) or server_code(error) == PACKET_TOO_LARGE


def _translation_of_driver(error: DBAPIError, table: sa.Table | None) -> OutboxStoreError:
    text = f"{type(error.orig).__name__}: {error.orig}"
    if table is not None and _is_missing(table, error):
        statements = table.info.get(DDL, "ddl")
        text += f"; there is no table {table.fullname}: "
        text += f"create it with the statements of {statements}()"
    code = server_code(error)
    if code in SERIALIZATION_FAILURE:
        return SerializationFailureError(text)
    if code == PACKET_TOO_LARGE:
        text += "; raise max_allowed_packet or store less"
    elif is_read_only(error):
        text += (
            "; if the session routes to replicas, its get_bind() must return the primary for "
            "Insert, Update and Delete"
        )
    return RefusedByDatabaseError(text) if is_permanent(error) else OutboxStoreError(text)


def _is_missing(table: sa.Table, error: DBAPIError) -> bool:
    text = str(error.orig)
    is_told = server_code(error) in MISSING_TABLE or "no such table: " in text
    return is_told and table.name in text
