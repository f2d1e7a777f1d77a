"""The eager publisher's lanes: one in-memory queue of messages per aggregate.

A message is owned if this process holds the claim on its row. The message at the head of a lane
determines the lane's next step::

    schedule ─┬─ owned ────▶ ready ──▶ a worker sends ──▶ results are recorded ──▶ schedule
              ├─ unowned ──▶ the coordinator tries to claim it ──▶ schedule, or leave to the relay
              └─ none ─────▶ the lane ends

A lane is in one state at a time, so two threads never send for the same aggregate. Nothing in
this module is thread-safe; ``EagerQueue`` provides the lock.
"""

import heapq
import itertools
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice, takewhile
from typing import Self

import attrs

from pragmatic_ddd.application.outbox.sending.results import BatchResults
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, StoredMessage

# Another process usually finishes the predecessor within milliseconds, so retry quickly at first.
_CLAIM_BACKOFF_SECONDS = (0.005, 0.02, 0.08, 0.3, 1.0)


@attrs.define(eq=False, kw_only=True)
class Lane:
    """The messages of one aggregate that this process has stored and not yet finished.

    Attributes:
        aggregate: The aggregate's type and id.
        give_up_at: The monotonic time at which unowned messages are left to the relay. It advances
            only on progress, so that new arrivals cannot keep a blocked lane waiting forever.
        waiting: The queued messages in row order, excluding those being sent.
        claim_at: The monotonic time of the next attempt to claim unowned messages.
        sending: The number of messages that are being sent or whose results are being recorded.
        claim_ticket: Identifies the lane's current entry in the claim schedule, if it has one.
        size_bytes: The total payload size, including messages being sent. Updated by ``LaneTable``.
        is_large_commit: Whether it began with a message of a large commit.
    """

    aggregate: tuple[str, str]
    give_up_at: float
    waiting: list[StoredMessage] = attrs.field(factory=list)
    claim_at: float = 0.0
    sending: int = 0
    claim_ticket: int | None = None
    size_bytes: int = 0
    is_large_commit: bool = False
    _claim_tries: int = 0
    _newest_give_up_at: float = 0.0

    @classmethod
    def of(cls, stored: StoredMessage, give_up_at: float) -> Self:
        """Create a lane from its first message."""
        return cls(
            aggregate=stored.message.aggregate,
            give_up_at=give_up_at,
            waiting=[stored],
            newest_give_up_at=give_up_at,
        )

    @property
    def is_owned(self) -> bool:
        """Whether the next message may be sent without being claimed first."""
        return bool(self.waiting) and self.waiting[0].claim is not None

    def add(self, stored: StoredMessage, give_up_at: float) -> int:
        """Queue a message and return how many older ones were dropped as finished elsewhere."""
        self._newest_give_up_at = max(self._newest_give_up_at, give_up_at)
        last = self.waiting[-1] if self.waiting else None
        # Owned messages come first, so there is nothing to drop if the last one is owned.
        if last is None or (
            last.id < stored.id and (stored.claim is None or last.claim is not None)
        ):
            self.waiting.append(stored)
            return 0
        held = len(self.waiting) + 1
        self._merge([stored])
        return held - len(self.waiting)

    def take_owned(self) -> list[ClaimedMessage]:
        """Remove and return the owned messages at the head."""
        taken = list(_owned_at_head(self.waiting))
        del self.waiting[: len(taken)]
        self.sending = len(taken)
        return taken

    def unowned_ids(self, limit: int) -> list[int]:
        """Return the row ids of up to ``limit`` unowned messages at the head."""
        unowned = takewhile(lambda stored: stored.claim is None, self.waiting)
        return [stored.id for stored in islice(unowned, limit)]

    def accept(self, claimed: Sequence[ClaimedMessage]) -> int:
        """Attach claims and return how many older messages were dropped as finished elsewhere."""
        held = len(self.waiting)
        self._merge(
            [StoredMessage(id=claim.id, message=claim.message, claim=claim) for claim in claimed]
        )
        self.mark_progress()
        return held - len(self.waiting)

    @property
    def is_contended(self) -> bool:
        """Whether repeated failures to claim suggest that a relay has taken the messages."""
        return self._claim_tries > 1

    def forget(self, rows: frozenset[int]) -> int:
        """Drop messages that a relay has taken, and return how many there were."""
        held = len(self.waiting)
        self.waiting = [stored for stored in self.waiting if stored.id not in rows]
        return held - len(self.waiting)

    def mark_progress(self) -> None:
        """Reset the claim backoff and extend the deadline after a successful claim or send."""
        self.claim_at = 0.0
        self._claim_tries = 0
        self.give_up_at = max(self.give_up_at, self._newest_give_up_at)

    def postpone(self, now: float) -> None:
        """Schedule the next attempt to claim, with backoff."""
        last = len(_CLAIM_BACKOFF_SECONDS) - 1
        self.claim_at = now + _CLAIM_BACKOFF_SECONDS[min(self._claim_tries, last)]
        self._claim_tries += 1

    def _merge(self, arrivals: Sequence[StoredMessage]) -> None:
        """Insert messages in row order, and drop those that were finished elsewhere.

        Threads may announce their commits out of order. A row can be claimed only if every older
        row is finished or has the same owner, so an unowned message ahead of an owned one no
        longer needs to be sent.
        """
        by_id = {stored.id: stored for stored in (*self.waiting, *arrivals)}
        newest_owned = max(
            (stored.id for stored in by_id.values() if stored.claim is not None), default=0
        )
        self.waiting = [
            stored
            for row, stored in sorted(by_id.items())
            if stored.claim is not None or row > newest_owned
        ]


def _owned_at_head(waiting: Iterable[StoredMessage]) -> Iterable[ClaimedMessage]:
    for stored in waiting:
        if stored.claim is None:
            return
        yield stored.claim


@attrs.frozen(kw_only=True)
class DueClaim:
    """A lane whose unowned head is due to be claimed.

    Attributes:
        lane: The coordinator holds it until it calls ``claimed`` or ``abandon`` on the queue.
        ids: The rows to claim, read under the queue's lock.
        first: The message in the first of these rows.
        is_expired: Whether the lane's ``give_up_at`` has passed.
        is_contended: Whether a relay may have taken the messages.
    """

    lane: Lane
    ids: Sequence[int]
    first: StoredMessage
    is_expired: bool
    is_contended: bool


@attrs.define(eq=False)
class _ClaimSchedule:
    """Lanes ordered by the time of their next attempt to claim."""

    # A heap of (monotonic time, ticket, lane). An entry is stale if the lane's ticket has changed.
    _queue: list[tuple[float, int, Lane]] = attrs.field(factory=list, init=False)
    _tickets: "itertools.count[int]" = attrs.field(factory=itertools.count, init=False)

    def next_at(self) -> float | None:
        """Return the monotonic time of the next attempt, if there is one."""
        return self._queue[0][0] if self._queue else None

    def put(self, lane: Lane) -> None:
        """Schedule a lane's next attempt."""
        lane.claim_ticket = next(self._tickets)
        heapq.heappush(self._queue, (lane.claim_at, lane.claim_ticket, lane))

    def take_due(self, limit: int, *, now: float, even_early: bool) -> list[DueClaim]:
        """Remove and return the lanes that are due.

        Args:
            limit: The maximum number of messages across all lanes.
            now: The current monotonic time.
            even_early: Include lanes that are not due yet.
        """
        due: list[DueClaim] = []
        remaining = limit
        while self._queue and remaining > 0:
            if self._queue[0][0] > now and not even_early:
                break
            _, ticket, lane = heapq.heappop(self._queue)
            if ticket == lane.claim_ticket:
                lane.claim_ticket = None
                ids = lane.unowned_ids(remaining)
                due.append(
                    DueClaim(
                        lane=lane,
                        ids=ids,
                        first=lane.waiting[0],
                        is_expired=now >= lane.give_up_at,
                        is_contended=lane.is_contended,
                    )
                )
                remaining -= len(ids)
        return due

    def clear(self) -> None:
        """Remove all lanes."""
        self._queue.clear()


@attrs.define(eq=False, kw_only=True)
class LaneTable:
    """Holds the lane of each aggregate and moves it between states.

    Attributes:
        on_ready: Called when a lane becomes ready to send.
        on_waiting: Called when a lane needs a claim.
        free_capacity: Called with the number of messages that were dropped.
        size_bytes: The total payload size of all lanes.
    """

    on_ready: Callable[[], None]
    on_waiting: Callable[[], None]
    free_capacity: Callable[[int], None]
    size_bytes: int = attrs.field(default=0, init=False)
    _by_aggregate: dict[tuple[str, str], Lane] = attrs.field(factory=dict, init=False)
    _ready: deque[Lane] = attrs.field(factory=deque, init=False)
    _ready_in_large_commits: deque[Lane] = attrs.field(factory=deque, init=False)
    _is_turn_of_large_commits: bool = attrs.field(default=False, init=False)
    _claims: _ClaimSchedule = attrs.field(factory=_ClaimSchedule, init=False)
    _left_behind: set[tuple[str, str]] = attrs.field(factory=set, init=False)
    _unblocked: bool = attrs.field(default=False, init=False)

    @property
    def count(self) -> int:
        """The number of lanes."""
        return len(self._by_aggregate)

    def has_ready_messages(self, count: int) -> bool:
        """Return whether at least ``count`` messages are in lanes that wait only for a worker."""
        ready = itertools.chain(self._ready, self._ready_in_large_commits)
        return sum(len(lane.waiting) for lane in islice(ready, count)) >= count

    def put(
        self, stored: StoredMessage, give_up_at: float, large_commit_at: float | None = None
    ) -> None:
        """Add a message to its aggregate's lane. Only a large commit passes its commit time."""
        aggregate = stored.message.aggregate
        lane = self._by_aggregate.get(aggregate)
        if lane is None:
            lane = self._by_aggregate[aggregate] = Lane.of(stored, give_up_at)
            lane.is_large_commit = large_commit_at is not None
            lane.claim_at = large_commit_at or 0.0  # other new lanes are claimed first
            self.schedule(lane)
            return
        self._resize(lane, lane.size_bytes + len(stored.message.payload))
        self._free_dropped(lane, lane.add(stored, give_up_at))
        if lane.claim_ticket is not None and lane.is_owned:
            self.schedule(lane)

    def schedule(self, lane: Lane) -> None:
        """Queue a lane for sending or claiming, or end it if empty. No thread may be using it."""
        lane.claim_ticket = None
        self._resize(lane, sum(len(stored.message.payload) for stored in lane.waiting))
        if not lane.waiting:
            self._end(lane)
        elif lane.is_owned:
            ready = self._ready_in_large_commits if lane.is_large_commit else self._ready
            ready.append(lane)
            self.on_ready()
        else:
            self._claims.put(lane)
            self.on_waiting()

    def take_ready(self) -> Lane | None:
        """Take the next lane that is ready to send, if any. Large commits get every second turn."""
        self._is_turn_of_large_commits = not self._is_turn_of_large_commits
        if self._ready_in_large_commits and (self._is_turn_of_large_commits or not self._ready):
            return self._ready_in_large_commits.popleft()
        return self._ready.popleft() if self._ready else None

    def next_claim_at(self) -> float | None:
        """Return the monotonic time of the next attempt to claim, if there is one."""
        return self._claims.next_at()

    def take_due(self, limit: int, *, now: float, even_early: bool) -> list[DueClaim]:
        """Take the lanes that are due to be claimed; see ``_ClaimSchedule.take_due``."""
        return self._claims.take_due(limit, now=now, even_early=even_early)

    def claimed(
        self, lane: Lane, claims: Sequence[ClaimedMessage], taken: frozenset[int], now: float
    ) -> None:
        """Apply the result of a claim to a lane; see ``EagerQueue.claimed``."""
        if dropped := lane.forget(taken):
            self.free_capacity(dropped)
        if claims:
            self._free_dropped(lane, lane.accept(claims))
        else:
            lane.postpone(now)
            # The lane has stopped blocking the rows that it left behind, and now waits for them.
            if lane.aggregate in self._left_behind:
                self._unblocked = True
        self.schedule(lane)

    def drop(self, lane: Lane) -> list[StoredMessage]:
        """Remove and return a lane's waiting messages, without freeing their capacity."""
        dropped = list(lane.waiting)
        lane.waiting.clear()
        if not lane.sending:  # otherwise keep it, so that nothing overtakes the in-flight messages
            self._end(lane)
        return dropped

    def drop_all(self) -> list[StoredMessage]:
        """Remove and return all waiting messages, without freeing their capacity."""
        dropped = [
            stored for lane in list(self._by_aggregate.values()) for stored in self.drop(lane)
        ]
        self._ready.clear()
        self._ready_in_large_commits.clear()
        self._claims.clear()
        return dropped

    def leave_behind(self, stored: Sequence[StoredMessage]) -> None:
        """Remember which lanes block messages left to the relay."""
        aggregates = (message.message.aggregate for message in stored)
        self._left_behind.update(
            aggregate for aggregate in aggregates if aggregate in self._by_aggregate
        )

    def take_unblocked(self) -> bool:
        """Return whether a lane has stopped blocking the relay since the last call."""
        unblocked, self._unblocked = self._unblocked, False
        return unblocked

    def _resize(self, lane: Lane, size_bytes: int) -> None:
        self.size_bytes += size_bytes - lane.size_bytes
        lane.size_bytes = size_bytes

    def _end(self, lane: Lane) -> None:
        self._resize(lane, 0)
        self._by_aggregate.pop(lane.aggregate, None)
        if lane.aggregate in self._left_behind:
            self._left_behind.remove(lane.aggregate)
            self._unblocked = True

    def _free_dropped(self, lane: Lane, count: int) -> None:
        """Free the capacity of dropped messages. Unversioned ones may still need the relay."""
        if count:
            self.free_capacity(count)
            self._left_behind.add(lane.aggregate)


@attrs.frozen(kw_only=True)
class FinishedLane:
    """The results that a worker passes to the coordinator for recording.

    Attributes:
        lane: The lane, or ``None`` for early results of a lane that is still being sent.
        outcome: The results.
        all_sent: Whether every message was confirmed.
        in_doubt: After a failure, the messages that the delivery store may have marked as sent.
    """

    lane: Lane | None
    outcome: BatchResults
    all_sent: bool
    in_doubt: Sequence[ClaimedMessage] = ()


@attrs.define(eq=False)
class Capacity:
    """Counts held and reserved messages against the queue's limit.

    Attributes:
        limit: The maximum number of held and reserved messages combined.
        monotonic: The clock by which reservations expire, in seconds.
        held: The number of messages that are queued, in flight or waiting to be recorded.
    """

    limit: int
    monotonic: Callable[[], float] = time.monotonic
    held: int = attrs.field(default=0, init=False)
    _reserved: dict[str, tuple[int, float]] = attrs.field(factory=dict, init=False)
    _reserved_count: int = attrs.field(default=0, init=False)

    def reserve(self, token: str, count: int, expires_at: float) -> bool:
        """Reserve capacity for ``count`` messages and return whether it was available."""
        if not self.is_available_for(count):
            return False
        self._reserved[token] = (count, expires_at)
        self._reserved_count += count
        return True

    def unreserve(self, token: str) -> bool:
        """Remove a reservation and return whether it still existed."""
        count, _ = self._reserved.pop(token, (0, 0.0))
        self._reserved_count -= count
        return count > 0

    def is_available_for(self, count: int) -> bool:
        """Return whether ``count`` messages fit, discarding expired reservations if necessary."""
        if self._fits(count):
            return True
        now = self.monotonic()
        for token, (_, expires_at) in list(self._reserved.items()):
            if expires_at < now:  # its transaction ended without calling announce() or cancel()
                self.unreserve(token)
        return self._fits(count)

    def _fits(self, count: int) -> bool:
        return self.held + self._reserved_count + count <= self.limit
