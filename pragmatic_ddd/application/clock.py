"""The default ``IClock`` implementation."""

import datetime as dt

import attrs


@attrs.frozen
class SystemClock:
    """Returns the system time in UTC."""

    def now(self) -> dt.datetime:
        return dt.datetime.now(dt.UTC)
