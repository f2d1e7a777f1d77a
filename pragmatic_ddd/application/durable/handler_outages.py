"""Notices handlers that cannot reach the database while the scheduler's own connections work."""

import datetime as dt
import time
from collections.abc import Callable
from typing import NamedTuple

import attrs

from pragmatic_ddd.application.durable.subscribers import DurableHandler

# One lost connection must not take a process out of service.
_MIN_FAILING_SECONDS = 2.0
# If a retry is this overdue, another process has taken the event.
_OVERDUE_SECONDS = 5.0


class _Outage(NamedTuple):
    first_failed_at: float
    last_failed_at: float
    expires_at: float


@attrs.frozen(eq=False)
class HandlerOutages:
    """The handlers whose latest calls have all failed because of the database. Thread-safe."""

    monotonic: Callable[[], float] = time.monotonic
    _outages: dict[DurableHandler, _Outage] = attrs.field(factory=dict, init=False)

    def record(self, handler: DurableHandler, started_at: float, retry_in: dt.timedelta) -> None:
        """Note that a call which began at a monotonic time has failed because of the database."""
        now = self.monotonic()
        first_failed_at = now
        # The retry may take as long as this call, such as when it waits for the pool.
        expires_at = now + retry_in.total_seconds() + (now - started_at) + _OVERDUE_SECONDS
        if (outage := self._outages.get(handler)) and started_at < outage.expires_at:
            first_failed_at = outage.first_failed_at
            expires_at = max(expires_at, outage.expires_at)
        self._outages[handler] = _Outage(first_failed_at, now, expires_at)

    def record_refusal(self, handler: DurableHandler) -> None:
        """Count a refused connection as a failure, although the call is still trying to connect."""
        self.record(handler, self.monotonic(), retry_in=dt.timedelta())

    def clear(self, handler: DurableHandler) -> None:
        """Note that a call has ended in any other way."""
        self._outages.pop(handler, None)

    def failing_since(self) -> float | None:
        """Return the monotonic time at which the oldest lasting outage began, if there is one."""
        now = self.monotonic()
        starts = [
            outage.first_failed_at
            for outage in self._outages.copy().values()
            if outage.last_failed_at - outage.first_failed_at >= _MIN_FAILING_SECONDS
            and now < outage.expires_at
        ]
        return min(starts, default=None)
