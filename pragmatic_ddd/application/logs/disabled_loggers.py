"""Reports that the host's logging configuration has disabled the library's loggers."""

import contextlib
import functools
import sys

from pragmatic_ddd._loggers import CANARY
from pragmatic_ddd.application.diagnosis import Problem, warning

_PROBLEM = warning(
    "the logging configuration has disabled the library's loggers, so failures are not logged",
    "pass disable_existing_loggers=False to fileConfig, also in Alembic's env.py, or set that key "
    "for dictConfig",
)


def logging_problems() -> list[Problem]:
    """Return a problem if ``fileConfig`` or ``dictConfig`` has disabled the existing loggers."""
    return [_PROBLEM] if CANARY.disabled else []


def report_disabled_loggers() -> None:
    """Write the problem to standard error, once per process, because a log record would be lost."""
    for problem in logging_problems():
        _write_once(f"pragmatic-ddd: {problem}\n")


@functools.cache
def _write_once(line: str) -> None:
    with contextlib.suppress(AttributeError, OSError, ValueError):  # it may be None or closed
        sys.stderr.write(line)
