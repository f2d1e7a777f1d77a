"""Errors, numbers and stored text as the command line and the console show them."""

import datetime as dt
import re

from pragmatic_ddd._secret_text import without_passwords as without_passwords  # noqa: PLC0414

_UNITS = (("d", 86400), ("h", 3600), ("min", 60), ("s", 1))
# What precedes the name of the subscriber that failed, in process and behind a broker.
# A stored format: see ADR 0040.
_PREAMBLE = re.compile(
    r"^EventPublishError: event \S+ was not delivered in-process: "
    r"|^[\w.]*SubscribersFailedError: event \S+ \S+ failed in subscriber "
)


def without_preamble(error: str) -> str:
    """Return a subscriber's error from the subscriber's name on."""
    return _PREAMBLE.sub("", error)


def counted(count: int, noun: str) -> str:
    """Return a number with its noun, such as ``2 messages``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def number(value: float) -> str:
    """Format a number with about three significant digits, or all digits before the point."""
    return f"{value:,.0f}" if value >= 100 else f"{round(value, 3 if value < 1 else 1):g}"  # noqa: PLR2004


def duration(value: dt.timedelta) -> str:
    """Format a duration in its largest unit."""
    seconds = max(0.0, value.total_seconds())
    unit, size = next((entry for entry in _UNITS if seconds >= entry[1]), ("ms", 0.001))
    return f"{number(seconds / size)} {unit}"
