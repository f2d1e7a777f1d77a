"""The findings of ``pragmatic-ddd doctor``, which database and broker adapters report."""

import enum

import attrs

__all__ = ["Finding", "Severity"]


class Severity(enum.StrEnum):
    """How serious a finding is.

    Attributes:
        ERROR: Events are or will be stuck, lost or out of order.
        WARNING: That can happen, or a check could not be completed.
    """

    ERROR = "error"
    WARNING = "warning"


@attrs.frozen(kw_only=True)
class Finding:
    """A problem and its fix. Neither contains a password.

    Attributes:
        check: The name of the check, such as ``topics``.
        severity: How serious the problem is.
        problem: What is wrong.
        fix: What to do about it.
    """

    check: str
    severity: Severity
    problem: str
    fix: str


@attrs.frozen
class Problem:
    """A finding, before it is assigned to a check."""

    problem: str
    fix: str
    severity: Severity = Severity.ERROR


def warning(problem: str, fix: str) -> Problem:
    """Return a problem that does not fail ``doctor``."""
    return Problem(problem, fix, Severity.WARNING)


def counted(count: int, noun: str) -> str:
    """Return a number with a noun in the singular or the plural."""
    return f"{count} {noun}{'' if count == 1 else 's'}"
