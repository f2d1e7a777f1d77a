"""Marks the deliveries of calls that end together as DONE in one commit.

Each worker waits for its own mark, so a crash repeats at most one call per worker. The shared
commit skips rows that are locked or lost. Their workers then mark them alone, and only they wait.
"""

import threading
import time
from collections.abc import Collection, Sequence
from concurrent.futures import Future

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.threads import ReusedThreads, Task
from pragmatic_ddd.application.durable.subscribers import IWorkers
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import ClaimedDelivery, IDeliveryStore

_logger = get_logger(__name__)

# The workers that a shared commit has released often end their next calls together too.
_BURST_SECONDS = 0.01


@attrs.define(eq=False)
class _Group:
    """The deliveries of one shared commit, and its outcome."""

    deliveries: list[ClaimedDelivery] = attrs.Factory(list)
    settled: Future[None] = attrs.Factory(Future)
    marked: Collection[ClaimedDelivery] = ()
    error: OutboxStoreError | None = None


class SharedCompletions:
    """The calls that end during one commit share the next. A lone call commits by itself."""

    def __init__(self, store: IDeliveryStore) -> None:
        self._store = store
        self._threads = ReusedThreads()
        self._next = _Group()
        self._is_sharing = False  # whether the thread is running
        self._lone_commits = 0
        self._burst_until = 0.0
        self._is_closed = False
        self._lock = threading.Lock()

    def complete(self, deliveries: Sequence[ClaimedDelivery], workers: IWorkers) -> None:
        """Like ``IDeliveryStore.complete``, for a worker that has finished a call."""
        # A batch is marked as a whole or not at all, so it needs its own transaction.
        group = self._join(deliveries[0]) if len(deliveries) == 1 else None
        if group is not None:
            workers.wait_together(group.settled)
            if group.error is not None:
                raise group.error.with_traceback(None)
            if deliveries[0] in group.marked:
                return
        with self._lock:
            self._lone_commits += 1
        try:
            workers.blocking(lambda: self._store.complete(deliveries))
        finally:
            with self._lock:
                self._lone_commits -= 1

    def close(self) -> None:
        """Stop the thread once it is idle. Calls that end later commit by themselves."""
        with self._lock:
            self._is_closed = True
            self._threads.end()

    def _join(self, delivery: ClaimedDelivery) -> _Group | None:
        with self._lock:
            is_burst = self._lone_commits or time.monotonic() < self._burst_until
            if is_burst and not (self._is_sharing or self._is_closed):
                task = Task("durable-completions", self._commit_groups)
                self._is_sharing = task.begin(self._threads.start)
            if not self._is_sharing:
                return None
            self._next.deliveries.append(delivery)
            return self._next

    def _commit_groups(self) -> None:
        while (group := self._take_group()) is not None:
            try:
                group.marked = set(self._store.complete_each(group.deliveries))
            except OutboxStoreError as error:
                group.error = error
            except Exception:  # logged; each worker then commits by itself
                _logger.exception("cannot mark %d deliveries at once", len(group.deliveries))
            finally:
                if len(group.deliveries) > 1:
                    self._burst_until = time.monotonic() + _BURST_SECONDS
                group.settled.set_result(None)

    def _take_group(self) -> _Group | None:
        with self._lock:
            group = self._next
            self._is_sharing = bool(group.deliveries)
            if not group.deliveries:
                return None
            self._next = _Group()
            return group
