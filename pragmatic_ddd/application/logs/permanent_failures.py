"""Tells a failure that needs a repair from an outage, for the log.

Background work retries both, and events wait without using attempts. But only an outage ends by
itself, so the other kind is logged as an error.
"""

import logging

from pragmatic_ddd.application.background.periodic import Reminder
from pragmatic_ddd.errors import OutboxSchemaError, PragmaticError

# Not ``retryable``, which decides what callers do: an error that wraps this one may be retryable.
_MARK = "_pragmatic_ddd_is_permanent"


def mark_permanent[ErrorT: BaseException](error: ErrorT) -> ErrorT:
    """Note that waiting does not fix this error, and return it."""
    vars(error)[_MARK] = True
    return error


def is_permanent_failure(error: BaseException | None) -> bool:
    """Return whether the error or one of its causes needs a repair."""
    pending = [error]
    seen: set[int] = set()  # causes can form a cycle
    while pending:
        current = pending.pop()
        if current is None or id(current) in seen:
            continue
        if _MARK in vars(current) or isinstance(current, OutboxSchemaError):
            return True
        seen.add(id(current))
        pending.append(current.__cause__)
        if isinstance(current, BaseExceptionGroup):
            pending += current.exceptions
    return False


def failure_level(error: BaseException | None, *, otherwise: int = logging.WARNING) -> int:
    """Return the log level for a failure that will be retried."""
    is_unexpected = not isinstance(error, PragmaticError)
    return logging.ERROR if is_unexpected or is_permanent_failure(error) else otherwise


def needs_reminder(error: BaseException, reminder: Reminder) -> bool:
    """Return whether to log a repeated failure, so that an outage cannot hide a permanent one."""
    return is_permanent_failure(error) and reminder.take()
