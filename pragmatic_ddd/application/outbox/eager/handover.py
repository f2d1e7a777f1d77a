"""Lets the eager publisher wait for the commits that it has passed to the relay of its process."""

import datetime as dt
import math
import time
from collections.abc import Callable

import attrs

from pragmatic_ddd.application.outbox.relay_progress import RelayProgress


@attrs.define(kw_only=True, eq=False)
class RelayHandover:
    """A script that exits after its commits expects them to be sent, whichever path they took.

    It has no lock, because a signal handler may wait.

    Attributes:
        relay: The relay's progress.
        wake_relay: Starts a round. Never raises.
        grace: How long after a handover a wait includes the relay.
    """

    relay: RelayProgress
    wake_relay: Callable[[], None]
    grace: dt.timedelta
    _handed_over_at: float = attrs.field(default=-math.inf, init=False)
    # When lanes last held rows that may block the relay, or that it may have to send for them.
    _overlapped_at: float = attrs.field(default=-math.inf, init=False)

    def record_handover(self, *, has_lanes: bool) -> None:
        """Record that a commit was left to the relay. Wake the relay afterwards."""
        now = time.monotonic()
        if has_lanes:
            self._overlapped_at = now
        self._handed_over_at = now

    def record_burst(self) -> None:
        """Let the relay try blocked rows as often, and for as long, as a lane would have."""
        self.relay.polls_until = time.monotonic() + self.grace.total_seconds()

    def record_unclaimed_rows(self) -> None:
        """Record that queued rows need a claim, which fails while the relay has earlier ones."""
        if self._is_recent(self._handed_over_at):
            self._overlapped_at = time.monotonic()

    def wait_until_sent(self, deadline: float) -> bool:
        """Wait for the relay, once the lanes have ended. Return ``False`` if it did not finish."""
        if not self._is_recent(self._handed_over_at):
            return True
        if not self._is_recent(self._overlapped_at):
            return self.relay.wait_until_drained(self._handed_over_at, deadline)
        # Only a new round can find the rows that the lanes have blocked or dropped.
        now = time.monotonic()
        self.wake_relay()
        return self.relay.wait_until_drained(now, deadline)

    def _is_recent(self, moment: float) -> bool:
        return time.monotonic() - moment < self.grace.total_seconds()
