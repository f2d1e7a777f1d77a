"""Parses RFC 3339 timestamps, the format of the CloudEvents ``time`` attribute.

For example::

    2026-11-30T12:00:00Z    2026-11-30t13:00:00.250+01:00    2016-12-31T23:59:60Z

The RFC's ``date-time`` grammar is applied strictly. It allows lowercase ``t`` and ``z``, but not
the other ISO 8601 forms that ``datetime.fromisoformat`` accepts. That function alone would reject
a leap second, which a stored message may have, and read ``12:30.5`` as half a second past 12:30.
"""

import datetime as dt
import re
from typing import Final

# Avoids \d, which matches different characters in str and bytes patterns.
TIMESTAMP: Final = (
    r"[0-9]{4}-(?:0[1-9]|1[0-2])-(?:0[1-9]|[12][0-9]|3[01])"
    r"[Tt](?:[01][0-9]|2[0-3]):[0-5][0-9]:(?:[0-5][0-9]|60)(?:\.[0-9]+)?"
    r"(?:[Zz]|[+-](?:[01][0-9]|2[0-3]):[0-5][0-9])"
)
_IS_TIMESTAMP = re.compile(TIMESTAMP)
_SECONDS: Final = slice(17, 19)
_LEAP: Final = "60"
_SECOND: Final = dt.timedelta(seconds=1)


def parsed_timestamp(text: str) -> dt.datetime:
    """Parse a timestamp, truncating fractions to microseconds.

    ``datetime`` has no leap seconds, so a leap second becomes the following second. It is valid
    only at the end of a month in UTC.

    Raises:
        ValueError: The format, day or leap second is invalid, or the year is out of range.
    """
    try:
        if _IS_TIMESTAMP.fullmatch(text):
            return _after_leap(text) if text[_SECONDS] == _LEAP else _parse(text)
    except (ValueError, OverflowError) as error:
        raise ValueError(_error_message(text)) from error
    raise ValueError(_error_message(text))


def _parse(text: str) -> dt.datetime:
    return dt.datetime.fromisoformat(text.upper())


def _after_leap(text: str) -> dt.datetime:
    after = _parse(f"{text[: _SECONDS.start]}59{text[_SECONDS.stop :]}") + _SECOND
    in_utc = after.astimezone(dt.UTC)
    if (in_utc.day, in_utc.hour, in_utc.minute) != (1, 0, 0):
        raise ValueError("a leap second must be the last second of a month in UTC")
    return after


def _error_message(text: str) -> str:
    return f"{text!r:.60}: expected an RFC 3339 timestamp with a UTC offset"
