"""The time between two polls for work that another process stores.

Events tend to come in groups, so an adaptive interval is short after an event and grows with the
time since then. It is 50 ms at first, 200 ms after one quiet second, and 1 s just before the fifth
ends. From then on, the configured interval applies.

A notification makes every worker poll, but only one of them gets the work. A worker that keeps
finding nothing therefore postpones its notifications. Otherwise, the database's load would be the
number of workers times the rate of events.
"""

import datetime as dt
import math
import random
import time
from collections.abc import Callable

import attrs

_SHORTEST_SECONDS = 0.05
_SHARE_OF_QUIET_TIME = 0.2
_IDLE_AFTER_SECONDS = 5.0
# A lone worker misses too: an attempt often takes work whose notification is still on its way.
_PAUSE_SECONDS_BY_MISS = (0.0, 0.0, 0.025, 0.05, 0.1)
_FORGET_AFTER_SECONDS = 1.0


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


@attrs.define(eq=False)
class NotificationBackoff:
    """Counts the misses: notified attempts that found nothing. Only one thread may record attempts.

    Attributes:
        ends_at: The monotonic time before which a notification should start no attempt.
    """

    ends_at: float = attrs.field(default=-math.inf, init=False)
    _is_notified: bool = attrs.field(default=False, init=False)
    _misses: int = attrs.field(default=0, init=False)

    def record_notification(self) -> None:
        """Note that the next attempt follows a notification. Any thread may call this."""
        self._is_notified = True

    def record_attempt(self, *, has_found_work: bool) -> None:
        """Note the result of an attempt. A poll that finds nothing is not a miss."""
        is_notified = self._is_notified
        self._is_notified = False
        if has_found_work:
            self._misses = 0
            self.ends_at = -math.inf
        elif is_notified:
            self._record_miss()

    def _record_miss(self) -> None:
        now = time.monotonic()
        if now - self.ends_at > _FORGET_AFTER_SECONDS:
            self._misses = 0
        self._misses = min(self._misses + 1, len(_PAUSE_SECONDS_BY_MISS))
        # The workers then take turns, so new work waits only for the first of them.
        jitter = random.uniform(0.5, 1.5)  # noqa: S311  # not a secret
        self.ends_at = now + _PAUSE_SECONDS_BY_MISS[self._misses - 1] * jitter
