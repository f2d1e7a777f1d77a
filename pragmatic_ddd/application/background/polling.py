"""The time between two polls for work that another process stores.

Events tend to come in groups, so an adaptive interval is short after an event and grows with the
time since then. It is 50 ms at first, 200 ms after one quiet second, and 1 s just before the fifth
ends. From then on, the configured interval applies.
"""

import datetime as dt
import math
import time
from collections.abc import Callable

import attrs

_SHORTEST_SECONDS = 0.05
_SHARE_OF_QUIET_TIME = 0.2
_IDLE_AFTER_SECONDS = 5.0


@attrs.define(eq=False)
class PollInterval:
    """Returns how long to wait after a poll. Only one thread may poll.

    Attributes:
        longest: The configured interval, which is never exceeded.
        is_adaptive: Whether the interval is shorter after a poll has found work.
        is_postponed: Returns whether new work would have to wait anyway. The interval is then not
            shortened.
        monotonic: The clock, in seconds.
    """

    longest: dt.timedelta
    is_adaptive: bool = attrs.field(default=False, kw_only=True)
    is_postponed: Callable[[], bool] = attrs.field(default=lambda: False, kw_only=True)
    monotonic: Callable[[], float] = attrs.field(default=time.monotonic, kw_only=True)
    _found_work_at: float = attrs.field(default=-math.inf, init=False)

    def record_work(self) -> None:
        """Note that a poll has just found work."""
        self._found_work_at = self.monotonic()

    def current(self) -> dt.timedelta:
        """Return the time until the next poll."""
        quiet_seconds = self.monotonic() - self._found_work_at
        if not self.is_adaptive or quiet_seconds >= _IDLE_AFTER_SECONDS or self.is_postponed():
            return self.longest
        seconds = max(quiet_seconds * _SHARE_OF_QUIET_TIME, _SHORTEST_SECONDS)
        return min(dt.timedelta(seconds=seconds), self.longest)
