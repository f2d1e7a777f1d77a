"""The queues that a process has claimed for one subscriber.

::

    add ──▶ ready ── take ──▶ running ── put_back ──▶ ended ──▶ the scheduler releases them
              ▲──────────────────────────────┘

A fast subscriber claims ahead, which saves transactions. No claim is continued for more than a
second, so that a slow handler does not keep work from other processes, and a pause takes effect.
Skipping a claimed event relies on that limit too.
"""

import heapq
import itertools
import math
import threading
import time
from collections.abc import Iterator, Sequence

from pragmatic_ddd.application.durable.config import MAX_BATCH_SIZE
from pragmatic_ddd.application.durable.outcomes import Item
from pragmatic_ddd.application.durable.subscribers import DurableSubscriber
from pragmatic_ddd.ports.deliveries import MAX_CLAIM_BYTES, ClaimedDelivery, ClaimedQueue

_PREFETCH_SECONDS = 0.4
_MAX_HOLD_SECONDS = 1.0
_SMOOTHING = 0.2


class ClaimBuffer:
    """Hands out batches in arrival order, and never one queue to two workers. Thread-safe."""

    def __init__(self, subscriber: DurableSubscriber) -> None:
        self.subscriber = subscriber
        self._batch_limits = {handler.batch_limit for handler in subscriber.handlers.values()}
        # An event that waits here could be superseded, or would delay another tenant's turn.
        self._claims_ahead = subscriber.fair_by is None and not any(
            handler.latest_only or handler.cron_ticks for handler in subscriber.handlers.values()
        )
        self._held_until: dict[ClaimedQueue, float] = {}  # the ready and running queues
        self._claim_order: dict[ClaimedQueue, int] = {}  # of the same queues
        self._claim_numbers = itertools.count()
        self._ready: list[tuple[int, int, ClaimedQueue]] = []
        self._ready_deliveries = 0
        self._running: dict[Item, float] = {}  # the start time of each batch, by its first item
        self._ended: list[ClaimedQueue] = []
        self._workers = 0
        self._seconds_per_delivery = 0.0
        self._max_prefetch = MAX_BATCH_SIZE
        self._is_closed = False
        self._lock = threading.RLock()  # a signal handler may shut down

    @property
    def is_empty(self) -> bool:
        """Whether it has no queue in any state."""
        with self._lock:
            return not (self._held_until or self._ended)

    @property
    def is_in_arrival_order(self) -> bool:
        """Whether a new event can neither overtake nor replace the ones that are due."""
        return self._claims_ahead

    def held(self) -> list[ClaimedQueue]:
        """Return the queues whose leases must be renewed."""
        with self._lock:
            return [*self._held_until, *self._ended]

    def running(self) -> dict[Item, float]:
        """Return the first item and the start time of each running batch."""
        with self._lock:
            return dict(self._running)

    def demand(self) -> int:
        """Return how many deliveries to claim now."""
        with self._lock:
            idle = self._idle_workers()
            # A worker between two batches must not wake the scheduler for each of its last ones.
            ahead = self._prefetch() if idle or self._running else 0
            if not idle and self._ready_deliveries >= ahead // 2:
                return 0
            batch_size = self._batch_size()
            batches = idle - (-ahead // batch_size)
            return min(batches, MAX_BATCH_SIZE // batch_size) * batch_size

    def idle_capacity(self) -> int:
        """Return how many deliveries could start now."""
        with self._lock:
            return min(self._idle_workers() * self._batch_size(), MAX_BATCH_SIZE)

    def prefetch_capacity(self) -> int:
        """Return how many new deliveries may be claimed on insert to wait here for a worker."""
        if self.subscriber.limiter is not None:  # its turns go to the events that waited longest
            return 0
        with self._lock:
            # Only half, so that ``demand`` still asks for the events of other processes.
            return max(self._prefetch() // 2 - self._ready_deliveries, 0)

    def add(self, queues: Sequence[ClaimedQueue]) -> None:
        """Add claimed queues."""
        sizes = [len(delivery.message.payload) for queue in queues for delivery in queue.deliveries]
        with self._lock:
            if total_bytes := sum(sizes):  # the next events are likely to be as large
                fitting = MAX_CLAIM_BYTES * len(sizes) // total_bytes
                self._max_prefetch = min(fitting, MAX_BATCH_SIZE)
            until = time.monotonic() + _MAX_HOLD_SECONDS
            for queue in queues:
                self._held_until[queue] = until
                self._claim_order[queue] = next(self._claim_numbers)
                self._schedule(queue)

    def add_worker(self) -> bool:
        """Return whether the caller must start a worker, which calls ``take`` until it is empty."""
        with self._lock:
            wanted = min(self.subscriber.concurrency, len(self._running) + len(self._ready))
            is_needed = self._workers < wanted
            self._workers += is_needed
            return is_needed

    def remove_worker(self) -> None:
        """Note that a worker could not be started, or is abandoned."""
        with self._lock:
            self._workers -= 1

    def take(self) -> list[Item]:
        """Return the next batch. If there is none, the worker must end."""
        with self._lock:
            batch = self._next_batch()
            if batch:
                self._running[batch[0]] = time.monotonic()
            else:
                self._workers -= 1
            return batch

    def put_back(self, batch: Sequence[Item]) -> None:
        """Take back the queues of a batch after its attempt."""
        with self._lock:
            pace = (time.monotonic() - self._running.pop(batch[0])) / len(batch)
            before = self._seconds_per_delivery or pace
            self._seconds_per_delivery = before + _SMOOTHING * (pace - before)
            for queue in {item.queue for item in batch}:
                self._schedule(queue)

    def expire(self, *, close: bool = False) -> None:
        """Start nothing more from the current claims, except a probe; with ``close``, from any."""
        with self._lock:
            self._is_closed |= close
            self._held_until |= {queue: 0.0 for queue in self._held_until if not queue.is_probe}

    def collect(self, *, keeps_finished_jobs: bool = False) -> list[ClaimedQueue]:
        """Remove and return the queues to release. Finished jobs can wait for a later call."""
        with self._lock:
            if not self._are_all_current():
                self._reschedule_ready()
            ended = self._ended
            if keeps_finished_jobs and all(queue.is_finished_job for queue in ended):
                return []
            self._ended = []
            return ended

    def _are_all_current(self) -> bool:
        """Like ``_is_current`` for each ready queue, but much cheaper for a full buffer."""
        now = time.monotonic()
        if self._is_closed or min(self._held_until.values(), default=math.inf) <= now:
            return False
        return all(now < queue.deadline and not queue.is_revoked for _, _, queue in self._ready)

    def _reschedule_ready(self) -> None:
        ready = self._ready
        self._ready = []
        self._ready_deliveries = 0
        for *_, queue in ready:
            self._schedule(queue)

    def _batch_size(self) -> int:
        return max(limit.size for limit in self._batch_limits)

    def _idle_workers(self) -> int:
        return 0 if self._ready else self.subscriber.concurrency - len(self._running)

    def _prefetch(self) -> int:
        """Return how many deliveries the workers are expected to start soon."""
        pace = self._seconds_per_delivery
        now = time.monotonic()
        last_start = next(reversed(self._running.values()), now)
        is_stalled = not self._idle_workers() and now - last_start >= _MAX_HOLD_SECONDS
        if is_stalled or not pace or not self._claims_ahead:
            return 0
        return min(int(self.subscriber.concurrency * _PREFETCH_SECONDS / pace), self._max_prefetch)

    def _is_current(self, queue: ClaimedQueue) -> bool:
        is_held = not self._is_closed and time.monotonic() < self._held_until[queue]
        return is_held and queue.may_continue and not queue.is_revoked

    def _schedule(self, queue: ClaimedQueue) -> None:
        if self._is_current(queue):
            heapq.heappush(self._ready, (self._rank(queue), id(queue), queue))
            self._ready_deliveries += len(queue.deliveries) - queue.finished
        else:
            del self._held_until[queue]
            del self._claim_order[queue]
            self._ended.append(queue)

    def _rank(self, queue: ClaimedQueue) -> int:
        """The queue that has waited longest comes first, because a rate limit may allow no more."""
        if self._claims_ahead:
            return queue.deliveries[queue.finished].id
        # With latest_only or fair_by, the id of an event does not show whose turn it is.
        return self._claim_order[queue]

    def _pop_ready(self) -> Iterator[ClaimedQueue]:
        while self._ready:
            *_, queue = heapq.heappop(self._ready)
            self._ready_deliveries -= len(queue.deliveries) - queue.finished
            if self._is_current(queue):
                yield queue
            else:
                self._schedule(queue)

    def _next_batch(self) -> list[Item]:
        queues = self._pop_ready()
        handlers = self.subscriber.handlers
        if (first_queue := next(queues, None)) is None:
            return []
        first = first_queue.deliveries[first_queue.finished]
        handler = handlers[first.message.event_type]
        left = handler.batch_limit.size
        if left == 1 or first.takeovers or first.failures:
            return [Item(first_queue, first)]
        key = handler.batch_key(first.message)

        def fits(delivery: ClaimedDelivery) -> bool:
            is_same = (
                handlers[delivery.message.event_type] is handler and delivery.topic == first.topic
            )
            runs_alone = delivery.takeovers or delivery.failures
            return is_same and not runs_alone and handler.batch_key(delivery.message) == key

        runs = []
        passed = []
        for queue in itertools.chain([first_queue], queues):
            waiting = queue.deliveries[queue.finished : queue.finished + left]
            if run := [Item(queue, delivery) for delivery in itertools.takewhile(fits, waiting)]:
                runs.append(run)
            else:
                passed.append(queue)
            if not (left := left - len(run)):
                break
        for queue in passed:
            self._schedule(queue)
        return list(heapq.merge(*runs, key=lambda item: item.delivery.id))
