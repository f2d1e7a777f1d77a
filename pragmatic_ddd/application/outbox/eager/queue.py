"""The bounded queue between committing threads, eager workers and the coordinator."""

import queue
import sys
import threading
import time
from collections.abc import Callable, Sequence

import attrs

from pragmatic_ddd.application.background.threads import IDLE_SECONDS
from pragmatic_ddd.application.outbox.eager.lanes import (
    Capacity,
    DueClaim,
    FinishedLane,
    Lane,
    LaneTable,
)
from pragmatic_ddd.application.outbox.sending.results import BatchResults
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, StoredMessage


@attrs.define(eq=False)
class EagerQueue:
    """Guards the lanes with a lock, and wakes the thread that has work. Performs no I/O.

    Committing threads call ``reserve`` and ``put``. Workers call ``next_run`` and ``finish``. The
    coordinator calls ``take_finished`` and ``advance`` to record results, and ``due_claims`` and
    ``claimed`` to claim rows.

    Attributes:
        max_messages: The maximum number of held and reserved messages combined.
        monotonic: The clock for claims and reservations, in seconds.
        max_bytes: Once the payloads reach this size, only reserved messages are accepted.
    """

    max_messages: int
    monotonic: Callable[[], float] = time.monotonic
    max_bytes: int = sys.maxsize
    _lock: threading.RLock = attrs.field(factory=threading.RLock, init=False)
    # Holds a token for each ready lane, plus one that the workers pass on at shutdown. SimpleQueue
    # is written in C and wakes exactly one thread, in half the time that a Condition takes.
    _for_workers: queue.SimpleQueue[None] = attrs.field(factory=queue.SimpleQueue, init=False)
    _for_coordinator: threading.Condition = attrs.field(init=False)
    _for_idleness: threading.Condition = attrs.field(init=False)
    _lanes: LaneTable = attrs.field(init=False)
    _finished: list[FinishedLane] = attrs.field(factory=list, init=False)
    _capacity: Capacity = attrs.field(
        default=attrs.Factory(
            lambda self: Capacity(self.max_messages, self.monotonic), takes_self=True
        ),
        init=False,
    )
    _sending: int = attrs.field(default=0, init=False)
    _closing: bool = attrs.field(default=False, init=False)
    _aborted: bool = attrs.field(default=False, init=False)
    _abandoned: bool = attrs.field(default=False, init=False)

    def __attrs_post_init__(self) -> None:
        self._for_coordinator = threading.Condition(self._lock)
        self._for_idleness = threading.Condition(self._lock)
        self._lanes = LaneTable(
            on_ready=self._wake_worker,
            on_waiting=self._wake_coordinator,
            free_capacity=self.free_capacity,
        )

    @property
    def is_closing(self) -> bool:
        """Whether new messages are rejected."""
        return self._closing

    @property
    def is_aborted(self) -> bool:
        """Whether queued messages must no longer be sent."""
        return self._aborted

    @property
    def lane_count(self) -> int:
        """The number of aggregates with queued or in-flight messages. Only ``put`` raises it."""
        return self._lanes.count

    def has_ready_messages(self, count: int) -> bool:
        """Return whether at least ``count`` messages are in lanes that wait only for a worker."""
        with self._lock:
            return self._lanes.has_ready_messages(count)

    def reserve(self, token: str, count: int, expires_at: float) -> bool:
        """Reserve capacity for ``count`` messages and return whether it was available."""
        with self._lock:
            return (
                not self._closing
                and self._has_bytes_left()
                and self._capacity.reserve(token, count, expires_at)
            )

    def unreserve(self, token: str) -> bool:
        """Remove a reservation and return whether it still existed."""
        with self._lock:
            return self._capacity.unreserve(token)

    def put(
        self,
        stored: Sequence[StoredMessage],
        *,
        token: str | None,
        give_up_at: float,
        is_large_commit: bool = False,
    ) -> bool:
        """Queue all of the messages or none, and return whether they were accepted."""
        with self._lock:
            is_reserved = token is not None and self._capacity.unreserve(token)
            fits = is_reserved or (
                self._has_bytes_left() and self._capacity.is_available_for(len(stored))
            )
            if self._closing or not fits:
                return False
            self._capacity.held += len(stored)
            large_commit_at = self.monotonic() if is_large_commit else None
            for message in stored:
                self._lanes.put(message, give_up_at, large_commit_at)
            return True

    def leave_behind(self, stored: Sequence[StoredMessage]) -> None:
        """Record messages left to the relay, which must wait for the lanes of their aggregates."""
        with self._lock:
            self._lanes.leave_behind(stored)

    def take_unblocked(self) -> bool:
        """Return whether a lane has stopped blocking the relay since the last call."""
        with self._lock:
            return self._lanes.take_unblocked()

    def next_run(
        self, retire: Callable[[], bool] = lambda: False
    ) -> tuple[Lane, list[ClaimedMessage]] | None:
        """Wait for a ready lane and take its owned messages. Return ``None`` at shutdown.

        Args:
            retire: Called after a long wait. If it returns true, the result is ``None`` too.
        """
        while True:
            try:
                self._for_workers.get(timeout=IDLE_SECONDS)
            except queue.Empty:
                if retire():
                    return None
                continue
            with self._lock:
                lane = None if self._aborted else self._lanes.take_ready()
                if lane is not None:
                    self._sending += 1
                    return lane, lane.take_owned()
                if self._is_shut_down():
                    self._for_workers.put(None)
                    return None

    def finish(
        self, lane: Lane, outcome: BatchResults, in_doubt: Sequence[ClaimedMessage] = ()
    ) -> None:
        """Pass a lane and its results to the coordinator; see ``FinishedLane``."""
        all_sent = len(outcome.sent) == len(outcome)
        finished = FinishedLane(lane=lane, outcome=outcome, all_sent=all_sent, in_doubt=in_doubt)
        with self._lock:
            self._sending -= 1
            self._finished.append(finished)
            self._for_coordinator.notify()

    def finish_marked(self, lane: Lane, outcome: BatchResults) -> None:
        """Continue a lane whose rows are already marked as sent, without the coordinator."""
        with self._lock:
            self._sending -= 1
            self.advance(FinishedLane(lane=lane, outcome=outcome, all_sent=True))
            if self._closing:  # the coordinator ends after the last send
                self._for_coordinator.notify()

    def record(self, confirmed: BatchResults) -> None:
        """Pass the coordinator the confirmations of a lane that is still being sent."""
        with self._lock:
            self._finished.append(FinishedLane(lane=None, outcome=confirmed, all_sent=True))
            self._for_coordinator.notify()

    def take_finished(self, *, wait: bool = True) -> list[FinishedLane] | None:
        """Wait until the coordinator has work, and return the lanes that have results.

        Returns:
            ``None`` at shutdown. The list is empty if there are only lanes to claim or abandon,
            or if ``wait`` is false and there are no results.
        """
        with self._lock:
            if wait:
                self._for_coordinator.wait_for(self._has_work, self._until_next_claim())
            if not self._finished and self._has_ended():
                return None
            finished, self._finished = self._finished, []
            return finished

    def advance(self, done: FinishedLane) -> list[StoredMessage]:
        """Continue a lane whose results are recorded, or abandon it if any message was not sent.

        Returns:
            The abandoned messages. The caller must call ``free_capacity`` for them.
        """
        with self._lock:
            lane = done.lane
            if lane is None:
                return []
            self.free_capacity(lane.sending)
            lane.sending = 0
            if not done.all_sent:
                return self._lanes.drop(lane)
            lane.mark_progress()
            self._lanes.schedule(lane)
            return []

    def due_claims(self, limit: int) -> list[DueClaim]:
        """Take the lanes that are due to be claimed, with at most ``limit`` messages in total."""
        with self._lock:
            if self._lanes.next_claim_at() is None:
                return []
            return self._lanes.take_due(limit, now=self.monotonic(), even_early=self._closing)

    def claimed(
        self, lane: Lane, claims: Sequence[ClaimedMessage], taken: frozenset[int] = frozenset()
    ) -> None:
        """Apply the result of a claim to a lane. If nothing was claimed, schedule a retry.

        Args:
            lane: A lane from ``due_claims``.
            claims: The messages that were claimed for it.
            taken: Rows that a relay has taken. They are dropped to free their capacity.
        """
        with self._lock:
            self._lanes.claimed(lane, claims, taken, self.monotonic())

    def abandon(self, lane: Lane) -> list[StoredMessage]:
        """Drop a lane from ``due_claims`` and return its messages, which still hold capacity."""
        with self._lock:
            return self._lanes.drop(lane)

    def abandon_all(self) -> list[StoredMessage]:
        """Remove and return all messages that are not being sent. They still hold capacity."""
        with self._lock:
            self._abandoned = True
            return self._lanes.drop_all()

    def free_capacity(self, count: int) -> None:
        """Free the capacity of messages that were recorded, dropped or released."""
        with self._lock:
            self._capacity.held -= count
            if self._capacity.held:
                return
            self._for_idleness.notify_all()
            if self._closing:
                self._wake_all()

    def wait_until_idle(self, timeout_seconds: float) -> bool:
        """Wait until the queue holds no messages. Return false on timeout."""
        with self._lock:
            return self._for_idleness.wait_for(lambda: not self._capacity.held, timeout_seconds)

    def pause(self, seconds: float) -> None:
        """Sleep for ``seconds``, or until the queue is aborted."""
        with self._lock:
            self._for_coordinator.wait_for(lambda: self._aborted, seconds)

    def close(self, *, abort: bool = False) -> None:
        """Reject new messages. With ``abort``, also stop sending the queued ones."""
        with self._lock:
            self._closing = True
            self._aborted = self._aborted or abort
            self._wake_all()

    def _has_bytes_left(self) -> bool:
        return self._lanes.size_bytes < self.max_bytes

    def _wake_worker(self) -> None:
        self._for_workers.put(None)

    def _wake_coordinator(self) -> None:
        self._for_coordinator.notify()

    def _wake_all(self) -> None:
        self._for_workers.put(None)
        self._for_coordinator.notify_all()
        self._for_idleness.notify_all()

    def _has_work(self) -> bool:
        must_write = bool(self._finished) or self._must_abandon()
        return must_write or self._claim_is_due() or self._has_ended()

    def _must_abandon(self) -> bool:
        return self._aborted and not self._abandoned

    def _claim_is_due(self) -> bool:
        due_at = self._lanes.next_claim_at()
        return due_at is not None and (self._closing or due_at <= self.monotonic())

    def _until_next_claim(self) -> float | None:
        due_at = self._lanes.next_claim_at()
        return None if due_at is None else max(0.0, due_at - self.monotonic())

    def _is_shut_down(self) -> bool:
        return self._aborted or (self._closing and not self._capacity.held)

    def _has_ended(self) -> bool:
        return self._is_shut_down() and not self._sending and not self._must_abandon()
