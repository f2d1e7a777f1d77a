"""The adapter's exceptions. Applications import them from ``errors``."""

import contextlib
import functools
import pickle
from types import BuiltinFunctionType, MemberDescriptorType
from typing import Any, ClassVar, cast

from sqlalchemy.exc import DontWrapMixin, OperationalError

from pragmatic_ddd.errors import (
    CommitOutcomeUnknownError,
    ConcurrencyError,
    InfrastructureError,
    OutboxStoreError,
)

# Pickles, spans and tracebacks name a class by its module, which must be the public one.
_MODULE = "pragmatic_ddd_sqlalchemy.errors"
_MESSAGE = "_pragmatic_ddd_message"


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


def also_matching[ErrorT: OutboxStoreError](
    kind: type[ErrorT], message: str, original: Exception
) -> ErrorT:
    """Return an error of this kind that ``except`` clauses for the original error catch as well.

    It has the original's attributes. If the original's class cannot be extended, as with some
    classes of extension modules, the result is only of this kind.
    """
    bases: tuple[type, type] = kind, type(original)
    try:
        result = _allocate(_combined(*bases))
    except TypeError:
        return kind(message)
    vars(result).update(vars(original))
    vars(result)[_MESSAGE] = message
    _copy_slots(original, result)
    BaseException.__init__(result, message)
    return cast("ErrorT", result)


@functools.cache
def _combined(kind: type[OutboxStoreError], original: type[Exception]) -> type[Exception]:
    members = {
        "__module__": kind.__module__,
        # The original's hook may require arguments, register the subclass, or reject it.
        "__init_subclass__": lambda _: None,
        "__setattr__": BaseException.__setattr__,  # a frozen error could not get a traceback
        "__str__": lambda self: vars(self)[_MESSAGE],
        "__repr__": lambda self: f"{kind.__name__}({str(self)!r})",
        "__reduce__": lambda self: _reduce(self, kind),
        "__setstate__": BaseException.__setstate__,
        "retryable": kind.retryable,
    }
    overrides = type(kind.__name__, (kind,), members)
    return type(kind.__name__, (overrides, original), {"__module__": kind.__module__})


def _reduce(error: Exception, kind: type[OutboxStoreError]) -> tuple[object, ...]:
    """Keep the original's class in a pickle or a copy if the error has taken over its ``args``."""
    original = error.__cause__
    if original is not None and error.args is original.args:
        with contextlib.suppress(Exception):  # many errors cannot be pickled, or unpickled
            restored = pickle.loads(pickle.dumps(original))  # noqa: S301  # its own data
            state = {"args": restored.args, "__cause__": restored}
            return also_matching, (kind, str(error), restored), state
    return kind, (str(error),)


def _allocate(error_class: type[Exception]) -> Exception:
    """Create an instance without the constructors written in Python, whose arguments differ."""
    base: Any = error_class
    while not isinstance(vars(base).get("__new__"), BuiltinFunctionType):
        base = base.__base__
    return cast("Exception", base.__new__(error_class))


def _copy_slots(original: Exception, result: Exception) -> None:
    """Copy ``__slots__``, and the fields of built-in classes, such as ``OSError.errno``."""
    for base in type(original).__mro__:
        for member in vars(base).values():
            if isinstance(member, MemberDescriptorType):
                with contextlib.suppress(AttributeError):  # it is not set, or is read-only
                    member.__set__(result, member.__get__(original))
