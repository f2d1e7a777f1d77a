"""A manually controlled clock for tests."""

import datetime as dt

import attrs

_START = dt.datetime(2026, 1, 2, 3, 4, 5, tzinfo=dt.UTC)


@attrs.define(eq=False)
class SettableClock:
    """A clock that moves only when it is set or advanced.

    Attributes:
        time: The current time, which must have a time zone. It can also be set backwards.
    """

    time: dt.datetime = attrs.field(default=_START)

    @time.validator
    def _check_zone(self, _: object, value: dt.datetime) -> None:
        if value.utcoffset() is None:
            raise ValueError(f"time must have a time zone, got {value!r}")

    def now(self) -> dt.datetime:
        """Return the current time in UTC."""
        return self.time.astimezone(dt.UTC)

    def advance(self, by: dt.timedelta) -> None:
        """Move the clock forwards, or backwards if the duration is negative."""
        self.time += by
