"""Keeps a handler's batches small after one of them has timed out.

A timeout halves the size. From a minute later, each batch that takes less than 40% of the timeout
allows one of twice its size. After 15 minutes, every successful batch does.
"""

import math
import threading
import time

_HOLD_SECONDS = 60.0
# A call that has used less than this share of its timeout could handle twice as many events.
_FAST_SHARE = 0.4
# A slow call may be just as slow with more events, so it too must lead to a larger size eventually.
_SLOW_HOLD_SECONDS = 900.0


class BatchLimit:
    """The current batch size of one handler in one process. Thread-safe.

    An abandoned handler keeps running while its events are retried, so each batch that times out
    can repeat its side effects. The size therefore grows soon only if the calls are fast again.

    Attributes:
        size: The maximum number of deliveries for the next call.
    """

    def __init__(self, declared_size: int) -> None:
        self.size = declared_size
        self._declared_size = declared_size
        self._timed_out_at = 0.0
        self._lock = threading.Lock()

    def record_timeout(self, batch_size: int) -> None:
        """Limit the size to half of a batch that has timed out."""
        with self._lock:
            self.size = min(self.size, math.ceil(batch_size / 2))
            self._timed_out_at = time.monotonic()

    def record_success(self, batch_size: int, share_of_timeout: float) -> None:
        """Allow twice the size of a successful batch, unless the last timeout is recent."""
        if self.size == self._declared_size:
            return
        hold = _HOLD_SECONDS if share_of_timeout < _FAST_SHARE else _SLOW_HOLD_SECONDS
        with self._lock:
            if time.monotonic() >= self._timed_out_at + hold:
                self.size = min(max(self.size, 2 * batch_size), self._declared_size)
