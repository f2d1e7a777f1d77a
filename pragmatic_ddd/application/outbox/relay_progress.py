"""Lets the eager publisher wait until the relay of its process has drained the outbox."""

import math
import time

import attrs

_POLL_SECONDS = 0.005


@attrs.define(eq=False)
class RelayProgress:
    """Written by the relay and read by any thread. It has no lock, because of signal handlers.

    Attributes:
        drained_at: The monotonic time at the start of the last round that found nothing to send.
        is_stopping: Whether the relay was asked to stop.
    """

    drained_at: float = -math.inf
    is_stopping: bool = False

    def wait_until_drained(self, since: float, deadline: float) -> bool:
        """Wait for a round that begins at ``since`` or later, and finds nothing to send.

        Both times are monotonic. Return ``False`` at the deadline, or if the relay stops.
        """
        while self.drained_at < since:
            if self.is_stopping or time.monotonic() > deadline:
                return False
            time.sleep(_POLL_SECONDS)
        return True
