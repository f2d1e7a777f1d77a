"""The adapter's exceptions. Applications import them from ``errors``."""

import functools
from typing import ClassVar, TypeVar, cast

from sqlalchemy.exc import DontWrapMixin, OperationalError

from pragmatic_ddd.errors import (
    CommitOutcomeUnknownError,
    ConcurrencyError,
    InfrastructureError,
    OutboxStoreError,
)

ErrorT = TypeVar("ErrorT", bound=OutboxStoreError)

# Pickles, spans and tracebacks name a class by its module, which has been released.
_MODULE = "pragmatic_ddd_sqlalchemy.errors"


class RefusedByDatabaseError(OutboxStoreError):
    """The database rejected the statement and would reject it again. Nothing was changed.

    The statement is invalid, or it violates a limit or a constraint, which may be one of yours.
    """

    __module__ = _MODULE
    retryable: ClassVar[bool] = False


class InvalidValueError(OutboxStoreError):
    """A value of the statement is invalid, so the error does not indicate an outage."""

    __module__ = _MODULE
    retryable: ClassVar[bool] = False


class SerializationFailureError(ConcurrencyError, OutboxStoreError):
    """The database rolled back the transaction in favor of a concurrent one. Safe to retry.

    The cause is SQLSTATE 40001, which includes MySQL's deadlocks, or MariaDB's error 1020 under
    snapshot isolation. Repeat the whole transaction.
    """

    __module__ = _MODULE


class InsertDisconnectedError(OperationalError, OutboxStoreError):
    """A session lost its connection while inserting events, before COMMIT. Safe to retry.

    Also SQLAlchemy's error, which callers of ``Session.commit()`` expect for a lost connection.
    """

    __module__ = _MODULE


class StoreOutcomeUnknownError(CommitOutcomeUnknownError):
    """A store's own commit was not confirmed. Unlike a command, its operation can be repeated."""

    retryable: ClassVar[bool] = True


class ColumnValueError(InfrastructureError, DontWrapMixin):
    """A value is invalid for its column type.

    If the value was being written or compared, the statement was not sent. If it was being read,
    the row was not loaded. SQLAlchemy does not wrap this error.

    Attributes:
        column_type: A description of the values that the column holds.
        reason: The value and the rule that it violates.
    """

    __module__ = _MODULE

    def __init__(self, column_type: str, reason: str) -> None:
        super().__init__(column_type, reason)
        self.column_type = column_type
        self.reason = reason

    def __str__(self) -> str:
        return f"invalid value for a column of {self.column_type}: {self.reason}"


def also_matching(kind: type[ErrorT], message: str, original: Exception) -> ErrorT:
    """Return an error of this kind that ``except`` clauses for the original error catch as well."""
    bases: tuple[type, type] = kind, type(original)
    try:
        combined = _combined(*bases)
        result = combined.__new__(combined)  # the constructors differ
        vars(result).update(vars(original))
        result.args = (message,)
        if isinstance(result, OSError) and isinstance(original, OSError):
            result.errno = original.errno
            result.strerror = original.strerror
    except (TypeError, AttributeError):  # its class cannot be extended, or is frozen
        return kind(message)
    return cast("ErrorT", result)


@functools.cache
def _combined(kind: type[OutboxStoreError], original: type[Exception]) -> type[OutboxStoreError]:
    members = {
        "__module__": kind.__module__,
        "__str__": Exception.__str__,
        "__reduce__": lambda self: (kind, self.args),
        "retryable": kind.retryable,
    }
    return type(kind.__name__, (kind, original), members)
