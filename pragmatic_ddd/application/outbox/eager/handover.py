"""Lets the eager publisher wait for its rows that the relay of the same process sends."""

import datetime as dt
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.threads import start_thread
from pragmatic_ddd.application.outbox.relay_progress import RelayProgress

_logger = get_logger(__name__)

_POLL_SECONDS = 0.02
_ROWS_PER_QUERY = 500
# Limits the memory during an outage. A shutdown could hardly send a longer backlog in time.
_MAX_COMMITS = 10_000


@attrs.define(kw_only=True, eq=False)
class RelayHandover:
    """A script that exits after its commits expects them to be sent, whichever path they took.

    The relay can take any row that was inserted unclaimed: one of a large commit or a burst, one
    that did not fit the queue, or one that a lane was about to claim. It also takes the rows that a
    lane has released. Thread-safe.

    Attributes:
        relay: The progress of that relay.
        has_sendable: See ``IStoreInternals.has_sendable``.
        can_relay_send: Returns false if waiting for the relay is pointless.
        wake_relay: Starts a round. Never raises.
        grace: How long a lane can hold a row, and so block later ones for the relay.
    """

    relay: RelayProgress
    has_sendable: Callable[[Sequence[int]], bool]
    can_relay_send: Callable[[], bool]
    wake_relay: Callable[[], None]
    grace: dt.timedelta
    # The monotonic time and the row ids of each commit, the oldest first.
    _commits: deque[tuple[float, Sequence[int]]] = attrs.field(
        factory=lambda: deque(maxlen=_MAX_COMMITS), init=False
    )
    # Reentrant, because a signal handler may commit.
    _lock: threading.RLock = attrs.field(factory=threading.RLock, init=False)

    def remember(self, row_ids: Sequence[int]) -> None:
        """Record rows that are unclaimed, because they were inserted that way or released."""
        if not row_ids:
            return
        with self._lock:
            finished_before = self._finished_before()
            while self._commits and self._commits[0][0] < finished_before:
                self._commits.popleft()
            self._commits.append((time.monotonic(), row_ids))

    def wait_until_sent(self, deadline: float) -> bool:
        """Wait until each row so far is sent or blocked. Return ``False`` if that did not happen.

        Call it once the lanes have ended, because their rows would count as blocking.
        """
        began_at = time.monotonic()
        row_ids = self._unfinished_ids()
        if not row_ids:
            return True
        is_sent = threading.Event()

        def wait() -> None:
            if self._wait_for_all(row_ids, began_at, deadline):
                is_sent.set()

        try:
            # In a thread, so that a query that hangs cannot outlast the deadline.
            thread = start_thread("outbox-handover", wait)
        except RuntimeError:  # no more threads can be started
            wait()
        else:
            thread.join(max(0.0, deadline - time.monotonic()))
        return is_sent.is_set()

    def _finished_before(self) -> float:
        """Return the time before which every row has since been sent, or is blocked."""
        return self.relay.drained_at - self.grace.total_seconds()

    def _unfinished_ids(self) -> list[int]:
        finished_before = self._finished_before()
        row_ids: list[int] = []
        # A copy needs no lock, which a signal handler might wait for in vain.
        for remembered_at, ids in self._commits.copy():
            if remembered_at >= finished_before:
                row_ids += ids
        return sorted(row_ids)

    def _wait_for_all(self, row_ids: Sequence[int], began_at: float, deadline: float) -> bool:
        try:
            # The oldest first, so that a row of an earlier query blocks only if it is stuck.
            return all(
                self._wait_for(row_ids[start : start + _ROWS_PER_QUERY], began_at, deadline)
                for start in range(0, len(row_ids), _ROWS_PER_QUERY)
            )
        except Exception as error:  # noqa: BLE001  # the thread's outermost frame
            # The relay reports an outage, and the rows stay in the outbox.
            _logger.debug("cannot check for rows that the relay has yet to send: %r", error)
            return False

    def _wait_for(self, row_ids: Sequence[int], began_at: float, deadline: float) -> bool:
        # Once the relay finds nothing, a row that still looks sendable has another process's claim.
        while self.relay.drained_at < began_at and self.has_sendable(row_ids):
            if time.monotonic() > deadline or not self.can_relay_send():
                return False
            self.wake_relay()  # its last round may have found these rows blocked
            time.sleep(_POLL_SECONDS)
        return True
