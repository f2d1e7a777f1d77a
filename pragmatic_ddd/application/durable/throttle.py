"""Makes the workers of a process wait for the turns of a rate limit."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

from pragmatic_ddd.application.durable.rate_limits import IRateLimiter, Permit
from pragmatic_ddd.application.durable.subscribers import IWorkers
from pragmatic_ddd.errors import InboxUnavailableError, OutboxStoreError

_MAX_MISSED_TURNS = 3


class Throttle:
    """The state of one subscriber's rate limit in one process. Thread-safe.

    Attributes:
        until: The monotonic time before which no turn is available, so nothing should be claimed.
        split_size: The size of the next batch, if a failed one could not be split in its claim.
    """

    def __init__(
        self, limiter: IRateLimiter, workers: IWorkers, on_wait: Callable[[float], None]
    ) -> None:
        self.until = 0.0
        self.split_size: int | None = None
        self._limiter = limiter
        self._workers = workers
        self._on_wait = on_wait
        self._reported_until = 0.0
        self._lock = threading.Lock()

    def wait_for_turn(self) -> bool:
        """Return true when a call may start, or false if the claim should be released instead."""
        for _ in range(_MAX_MISSED_TURNS):
            permit = self._workers.blocking(self._reserve)
            if permit is None:
                break
            while (seconds := permit.starts_at - time.monotonic()) > 0:
                self._workers.wait(Future(), seconds)
            if time.monotonic() <= permit.expires_at:
                return True
        return False

    def _reserve(self) -> Permit | None:
        with self._lock:  # so that one refusal answers all waiting workers
            if time.monotonic() < self.until:
                return None
            try:
                permit = self._limiter.reserve()
            except OutboxStoreError as error:
                raise InboxUnavailableError(f"cannot check the rate limit: {error}") from error
            # Overlapping waits count once.
            seconds = permit.starts_at - max(self._reported_until, time.monotonic())
            if seconds > 0:
                self._reported_until = permit.starts_at
                self._on_wait(seconds)
            if permit.is_granted:
                return permit
            self.until = permit.starts_at
            return None
