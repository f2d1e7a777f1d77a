"""Measures a call's timeout, without the waits and stalls that are not the handler's fault."""

import datetime as dt
import math
import threading
import time

_TICK_SECONDS = 0.25
_MIN_TICK_SECONDS = 0.01  # the deadline can pass while the clock is stopped
# If a tick is this late, no thread could run: one held the GIL, or the process was suspended.
_STALL_SECONDS = 1.0


class CallClock:
    """Runs from its creation. Thread-safe.

    It shares the lock of its call, which checks the time and acts on it in one step.

    Attributes:
        timeout: The longest time that the call may take.
        timeout_seconds: The same in seconds, or infinity.
    """

    def __init__(self, timeout: dt.timedelta | None, lock: threading.RLock) -> None:
        self.timeout = timeout
        self.timeout_seconds = math.inf if timeout is None else timeout.total_seconds()
        self._running_since = time.monotonic()
        self._deadline = self._running_since + self.timeout_seconds
        self._paused_at: float | None = None
        self._pauses = 0
        self._ticked_at = self._running_since
        self._lock = lock

    def remaining_seconds(self) -> float:
        """Return the time until the timeout, if the clock runs from now on."""
        with self._lock:
            self._skip_stall()
            return self._deadline - (self._paused_at or time.monotonic())

    def has_expired(self) -> bool:
        """Return whether the timeout has passed."""
        # Pauses and stalls only extend the deadline, so before it this needs no lock.
        return time.monotonic() >= self._deadline and self.remaining_seconds() <= 0

    def share_of_timeout(self) -> float:
        """Return how much of its timeout the call has used, where 1 is all. Without one, 0."""
        if math.isinf(self.timeout_seconds):
            return 0.0
        return 1 - self.remaining_seconds() / self.timeout_seconds

    def tick(self) -> float:
        """Show that the process is running. Return the seconds until the next tick."""
        if self._lock.acquire(blocking=False):  # all calls share the ticking thread
            try:
                self._skip_stall()
                self._ticked_at = time.monotonic()
            finally:
                self._lock.release()
        return min(_TICK_SECONDS, max(self._deadline - time.monotonic(), _MIN_TICK_SECONDS))

    def stop(self, since: float | None = None) -> None:
        """Keep the timeout from advancing until ``start``. Such pauses may overlap.

        Args:
            since: The monotonic time at which the pause began, if that was noticed late.
        """
        with self._lock:
            self._skip_stall()
            self._pauses += 1
            if self._pauses == 1:
                self._paused_at = max(since or time.monotonic(), self._running_since)

    def start(self) -> None:
        """End a pause."""
        with self._lock:
            self._skip_stall()
            self._pauses -= 1
            if not self._pauses and self._paused_at is not None:
                self._running_since = time.monotonic()
                self._deadline += self._running_since - self._paused_at
                self._paused_at = None

    def _skip_stall(self) -> None:
        """Deduct a stall before any thread can take it for a timeout."""
        now = time.monotonic()
        if now - self._ticked_at < _STALL_SECONDS:
            return
        if self._paused_at is None:
            self._deadline += now - self._ticked_at - _TICK_SECONDS
            self._running_since = now
        self._ticked_at = now
