"""Schedules received messages: in order within a lane, concurrently across lanes.

A failed message stays at the head of its lane during its backoff. It is not returned to the broker,
where later messages would overtake it. A lane is in one of three states::

    ready ── take ──▶ running ── postpone ──▶ paused
      ▲◀──── finish ─────┘                      │
      └─────────────── the time has come ───────┘
"""

import heapq
import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence

import attrs

from pragmatic_ddd.ports.consumer import InboundMessage

_MAX_WAIT_SECONDS = 3600.0


@attrs.define(eq=False)
class _Lane[RawT]:
    name: Hashable
    waiting: deque[InboundMessage[RawT]] = attrs.Factory(deque)
    running: int = 0
    is_revoked: bool = False  # since the running messages were taken
    unbatched: int = 0  # the number of messages to hand out one at a time


class Lanes[RawT]:
    """The unacknowledged messages of one source; see ``ILanes``. Thread-safe."""

    def __init__(self) -> None:
        self._lanes: dict[Hashable, _Lane[RawT]] = {}
        self._ready: deque[_Lane[RawT]] = deque()
        self._paused: list[tuple[float, int, _Lane[RawT]]] = []
        self._numbers = itertools.count()
        self._size = 0
        self._running_batches = 0
        self._idle_threads = 0
        self._has_exclusive = False
        self._deadline: float | None = None
        self._conditions: list[Callable[[], bool]] = []
        self._lock = threading.RLock()
        self._work_changed = threading.Condition(self._lock)
        self._condition_met = threading.Condition(self._lock)

    @property
    def is_open(self) -> bool:
        """Whether messages are still handed out."""
        return self._deadline is None

    @property
    def is_idle(self) -> bool:
        """Whether no message is being handled."""
        return not self._running_batches

    @property
    def has_ended(self) -> bool:
        """Whether the lanes are closed, and their handlers have finished or run out of time."""
        return self._deadline is not None and (self.is_idle or time.monotonic() >= self._deadline)

    @property
    def runnable(self) -> int:
        """The number of messages in lanes that are not paused."""
        with self._lock:
            if not self._paused:
                return self._size
            return self._size - sum(len(lane.waiting) for _, _, lane in self._paused)

    @property
    def busy_lanes(self) -> int:
        """The number of lanes that are ready or running."""
        with self._lock:
            return len(self._lanes) - len(self._paused)

    def size(self, lane: Hashable) -> int:
        """Return the number of waiting and running messages of a lane."""
        with self._lock:
            found = self._lanes.get(lane)
            return 0 if found is None else len(found.waiting) + found.running

    def is_running(self, lane: Hashable) -> bool:
        """Return whether a message of the lane was taken and is not back yet."""
        with self._lock:
            return lane in self._lanes and self._lanes[lane].running > 0

    def add(self, messages: Iterable[InboundMessage[RawT]]) -> None:
        """Append messages to their lanes."""
        with self._lock:
            for message in messages:
                self._size += 1
                if (lane := self._lanes.get(message.lane)) is not None:
                    lane.waiting.append(message)
                    continue
                lane = self._lanes[message.lane] = _Lane(message.lane, deque([message]))
                self._schedule(lane)
                self._work_changed.notify()

    def revoke(self, lanes: Collection[Hashable] | None = None) -> list[InboundMessage[RawT]]:
        """Remove and return the waiting messages of these lanes, or of all lanes."""
        with self._lock:
            removed: list[InboundMessage[RawT]] = []
            for name in list(self._lanes if lanes is None else lanes):
                if (lane := self._lanes.get(name)) is None:
                    continue
                removed += lane.waiting
                lane.waiting.clear()
                lane.is_revoked = lane.running > 0
                if not lane.running:
                    del self._lanes[name]
            self._size -= len(removed)
            self._ready = deque(lane for lane in self._ready if lane.waiting)
            self._paused = sorted(pause for pause in self._paused if pause[2].waiting)
            self._work_changed.notify()  # an exclusive message may have held up the others
            self._wake_reader()
            return removed

    def wait_until(self, condition: Callable[[], bool], timeout: float) -> bool:
        """Wait for a condition, the timeout or ``has_ended``, and return the condition's value."""
        end = time.monotonic() + timeout
        with self._lock:
            self._conditions.append(condition)
            try:
                while not condition() and not self.has_ended and (now := time.monotonic()) < end:
                    self._condition_met.wait(min(end, self._deadline or end) - now)
            finally:
                self._conditions.remove(condition)
            return condition()

    def take(self, limit: int = 1) -> list[InboundMessage[RawT]]:
        """Wait for up to ``limit`` messages to handle together; return none after ``close``.

        The caller must pass them to ``finish`` or ``postpone``, and then call this again.
        """
        with self._lock:
            while self.is_open:
                wait = self._resume_due_lanes()
                if batch := self._next_batch(limit):
                    self._running_batches += 1
                    if self._idle_threads and (self._ready or self._paused):  # one must take over
                        self._work_changed.notify()
                    return batch
                self._idle_threads += 1
                self._work_changed.wait(wait)
                self._idle_threads -= 1
        return []

    def is_revoked(self, message: InboundMessage[RawT]) -> bool:
        """Return whether a message's lane was revoked after the message was taken."""
        return self._lanes[message.lane].is_revoked

    def finish(self, batch: Sequence[InboundMessage[RawT]]) -> None:
        """Remove messages that were acknowledged or released."""
        with self._lock:
            self._size -= len(batch)
            self._end_run(batch, until=0.0)

    def postpone(
        self, batch: Sequence[InboundMessage[RawT]], until: float
    ) -> list[InboundMessage[RawT]]:
        """Put messages back at the head of their lanes, to be taken one at a time from ``until``.

        Returns:
            The messages that were removed instead, because their lanes were revoked.
        """
        with self._lock:
            revoked = [message for message in batch if self.is_revoked(message)]
            self._size -= len(revoked)
            for message in reversed(batch):
                lane = self._lanes[message.lane]
                if not lane.is_revoked:
                    lane.waiting.appendleft(message)
                    lane.unbatched += 1
            self._end_run(batch, until)
            return revoked

    def close(self, deadline: float) -> None:
        """Stop handing out messages, and give running handlers until ``deadline``. Idempotent."""
        with self._lock:
            if self._deadline is None:
                self._deadline = deadline
            self._work_changed.notify_all()
            self._condition_met.notify_all()

    def _next_batch(self, limit: int) -> list[InboundMessage[RawT]]:
        batch: list[InboundMessage[RawT]] = []
        while self._ready and len(batch) < limit and not self._has_exclusive:
            lane = self._ready[0]
            first = lane.waiting[0]
            is_alone = lane.unbatched > 0 or not _can_share_a_batch(first)
            if (batch and is_alone) or (first.is_exclusive and self._running_batches):
                break
            self._ready.popleft()
            self._has_exclusive = first.is_exclusive
            start = len(batch)
            batch.append(lane.waiting.popleft())
            if is_alone:
                lane.running, lane.unbatched = 1, max(0, lane.unbatched - 1)
                break
            while len(batch) < limit and lane.waiting and _can_share_a_batch(lane.waiting[0]):
                batch.append(lane.waiting.popleft())
            lane.running = len(batch) - start
        return batch

    def _end_run(self, batch: Sequence[InboundMessage[RawT]], until: float) -> None:
        self._running_batches -= 1
        self._has_exclusive = False
        for message in batch:
            lane = self._lanes.get(message.lane)
            if lane is None or not lane.running:  # an earlier message of the batch has ended it
                continue
            was_revoked, lane.is_revoked, lane.running = lane.is_revoked, False, 0
            if lane.waiting:
                self._schedule(lane, 0.0 if was_revoked else until)
            else:
                del self._lanes[lane.name]
        self._wake_reader()

    def _schedule(self, lane: _Lane[RawT], until: float = 0.0) -> None:
        until = max(until, lane.waiting[0].not_before)
        if until and until > time.monotonic():
            heapq.heappush(self._paused, (until, next(self._numbers), lane))
        else:
            self._ready.append(lane)

    def _resume_due_lanes(self) -> float:
        """Resume the lanes whose pause has ended, and return the seconds until the next ends."""
        while self._paused:
            if (left := self._paused[0][0] - time.monotonic()) > 0:
                return min(left, _MAX_WAIT_SECONDS)
            self._ready.append(heapq.heappop(self._paused)[2])
        return _MAX_WAIT_SECONDS

    def _wake_reader(self) -> None:
        # Waking the reader for every message would cost more than a fast handler.
        for condition in self._conditions:
            if self._deadline is not None or condition():
                self._condition_met.notify_all()


def _can_share_a_batch[RawT](message: InboundMessage[RawT]) -> bool:
    is_special = message.is_exclusive or message.is_last_attempt or message.rejection is not None
    return not is_special and (not message.not_before or message.not_before <= time.monotonic())
