"""Reports that the host's logging configuration has disabled the library's loggers."""

import contextlib
import functools
import logging
import sys

from pragmatic_ddd.application.diagnosis import Problem, warning

# A program may disable a few on purpose. A configuration disables all that exist.
_MAX_DELIBERATE = 3

_PROBLEM = warning(
    "the logging configuration has disabled the library's loggers, so failures are not logged",
    "pass disable_existing_loggers=False to fileConfig, also in Alembic's env.py, or set that key "
    "for dictConfig",
)


def logging_problems() -> list[Problem]:
    """Return a problem if ``fileConfig`` or ``dictConfig`` seems to have disabled the loggers."""
    loggers = logging.root.manager.loggerDict.copy()  # another thread may be adding one
    disabled = sum(
        isinstance(logger, logging.Logger) and logger.disabled
        for name, logger in loggers.items()
        if name.startswith("pragmatic_ddd")
    )
    return [_PROBLEM] if disabled > _MAX_DELIBERATE else []


def report_disabled_loggers() -> None:
    """Write the problem to standard error, once per process, because a log record would be lost."""
    for problem in logging_problems():
        _write_once(f"pragmatic-ddd: {problem}\n")


@functools.cache
def _write_once(line: str) -> None:
    with contextlib.suppress(AttributeError, OSError, ValueError):  # it may be None or closed
        sys.stderr.write(line)
