"""Shows the eager publisher whether the relay of its process keeps up, and when it has finished."""

import datetime as dt
import math
import time

import attrs

# Long enough for the full batches of a burst. A relay that needs longer has a backlog, or hangs.
_MAX_BUSY_SECONDS = 5.0
_POLL_AFTER_BURST = dt.timedelta(seconds=1)


@attrs.define(eq=False)
class RelayProgress:
    """Shared by the relay and the eager publisher. It has no lock, because of signal handlers.

    Attributes:
        drained_at: The monotonic time at the start of the last round that found nothing to send.
        is_stopping: Whether the relay was asked to stop.
    """

    drained_at: float = -math.inf
    is_stopping: bool = False
    _round_began_at: float = attrs.field(default=-math.inf, init=False)
    # The monotonic time until which the eager publisher needs frequent rounds.
    _polls_until: float = attrs.field(default=-math.inf, init=False)
    # When the first round began that has not yet been followed by a batch with capacity to spare.
    _busy_since: float = attrs.field(default=math.inf, init=False)

    def begin_round(self) -> None:
        """Record that the relay is working."""
        self._round_began_at = time.monotonic()
        self._busy_since = min(self._busy_since, self._round_began_at)

    def record_drained(self) -> None:
        """Record that the current round has found nothing more that it may send."""
        self.drained_at = self._round_began_at

    def end_round(self, *, is_full: bool) -> None:
        """Record a successful round. Unless its batch was full, the relay has caught up."""
        if not is_full:
            self._busy_since = math.inf

    def suspend(self) -> None:
        """Record that the relay has failed or may not claim. That lasts until it catches up."""
        self._busy_since = -math.inf

    def is_keeping_up(self) -> bool:
        """Return whether the relay can be expected to send a new message promptly."""
        return not self.is_stopping and time.monotonic() - self._busy_since < _MAX_BUSY_SECONDS

    def record_burst(self, grace: dt.timedelta) -> None:
        """Let the relay try blocked rows as often, and for as long, as a lane would have."""
        self._polls_until = time.monotonic() + grace.total_seconds()

    def limit_delay(self, delay: dt.timedelta) -> dt.timedelta:
        """Shorten the delay after a burst, whose rows another process may block for a moment."""
        return min(delay, _POLL_AFTER_BURST) if time.monotonic() < self._polls_until else delay
