"""Where each lane of the eager publisher stands, and which messages were left behind its back.

put ──▶ ready ──▶ being sent ──▶ ready …        ended, when it has no message left
  └───▶ to be claimed ──▶ claimed ──▶ ready …

The lane of one aggregate in the eager publisher: its stored messages, in order.

    waiting ──head is owned──▶ ready ──worker──▶ sending ──▶ settling ──more──▶ ready or waiting
       └──────head has no owner: claimed by the coordinator, tried again until it gives up──┘

A lane is in one place at a time, so no two threads ever send for the same aggregate.
"""

import heapq
import itertools
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice, takewhile
from typing import Self

import attrs

from pragmatic_ddd.application.outbox.delivery.results import Settlement
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, StoredMessage

# Another process mostly settles the predecessor within milliseconds; if not, then now and then.
_CLAIM_PAUSES_SECONDS = (0.005, 0.02, 0.08, 0.3, 1.0)


@attrs.define(eq=False, kw_only=True)
class Lane:
    """Messages of one aggregate that this process has stored and not yet settled.

    Attributes:
        aggregate: Type and id.
        waiting: Stored messages by row; those that are being sent are no longer in it.
        give_up_at: Monotonic seconds from when on what is unowned is left to the relay. It moves
            only when the lane gets on: who waits behind a message that somebody else holds
            does not wait for ever because more is stored behind it.
        claim_at: Monotonic seconds of the next try to claim what is unowned.
        sending: How many of its messages are being sent or settled.
        claim_ticket: Its valid place in the queue of claims, if it waits there.
        size_bytes: The payloads of its messages, including those being sent; kept by ``Lanes``.
    """

    aggregate: tuple[str, str]
    give_up_at: float
    waiting: list[StoredMessage] = attrs.field(factory=list)
    claim_at: float = 0.0
    sending: int = 0
    claim_ticket: int | None = None
    size_bytes: int = 0
    _claim_tries: int = 0
    _newest_give_up_at: float = 0.0

    @classmethod
    def of(cls, stored: StoredMessage, give_up_at: float) -> Self:
        """Return the lane of an aggregate that had none."""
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
        """Queue a message; return how many messages turn out to be settled and were dropped."""
        self._newest_give_up_at = max(self._newest_give_up_at, give_up_at)
        last = self.waiting[-1] if self.waiting else None
        if last is None or (last.id < stored.id and stored.claim is None):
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
        """Return the rows to claim, at most ``limit``: those at the head that have no owner."""
        unowned = takewhile(lambda stored: stored.claim is None, self.waiting)
        return [stored.id for stored in islice(unowned, limit)]

    def accept(self, claimed: Sequence[ClaimedMessage]) -> int:
        """Take over claims; return how many messages turn out to be settled and were dropped."""
        held = len(self.waiting)
        self._merge([StoredMessage(id=one.id, message=one.message, claim=one) for one in claimed])
        self.get_on()
        return held - len(self.waiting)

    @property
    def is_kept_waiting(self) -> bool:
        """Whether claiming has failed so often that somebody else may have its messages."""
        return self._claim_tries > 1

    def forget(self, rows: frozenset[int]) -> int:
        """Drop messages that somebody else has taken; return how many there were."""
        held = len(self.waiting)
        self.waiting = [one for one in self.waiting if one.id not in rows]
        return held - len(self.waiting)

    def get_on(self) -> None:
        """Note that a message was claimed or sent: the next may be claimed at once."""
        self.claim_at = 0.0
        self._claim_tries = 0
        self.give_up_at = max(self.give_up_at, self._newest_give_up_at)

    def postpone(self, now: float) -> None:
        """Set the time of the next try to claim, later each time."""
        last = len(_CLAIM_PAUSES_SECONDS) - 1
        self.claim_at = now + _CLAIM_PAUSES_SECONDS[min(self._claim_tries, last)]
        self._claim_tries += 1

    def _merge(self, arrivals: Sequence[StoredMessage]) -> None:
        """Put messages where their rows belong, and drop what is settled.

        Threads may announce in another order than they committed in. A message gets an owner
        only where every older one was sent or has that owner, too: what stands before an owned
        one without an owner was settled by somebody else.
        """
        by_id = {one.id: one for one in (*self.waiting, *arrivals)}
        newest_owned = max((one.id for one in by_id.values() if one.claim is not None), default=0)
        self.waiting = [
            one for row, one in sorted(by_id.items()) if one.claim is not None or row > newest_owned
        ]


def _owned_at_head(waiting: Iterable[StoredMessage]) -> Iterable[ClaimedMessage]:
    for stored in waiting:
        if stored.claim is None:
            return
        yield stored.claim


@attrs.frozen(kw_only=True)
class DueClaim:
    """A lane whose head has no owner, taken out of the queue of claims.

    Attributes:
        lane: The lane; it is the coordinator's until it is ``claimed`` or given up.
        ids: The rows to claim, read while no other thread could change the lane.
        is_hopeless: Whether its time is over.
        is_kept_waiting: Whether somebody else may have its messages by now.
    """

    lane: Lane
    ids: Sequence[int]
    is_hopeless: bool
    is_kept_waiting: bool


@attrs.define(eq=False)
class LaneClaims:
    """Lanes in the order of their next try. Its user holds the lock."""

    # Monotonic seconds of the try, ticket and lane: a heap. A lane that has gone elsewhere has
    # another ticket by then, or none.
    _queue: list[tuple[float, int, Lane]] = attrs.field(factory=list, init=False)
    _tickets: "itertools.count[int]" = attrs.field(factory=itertools.count, init=False)

    def next_at(self) -> float | None:
        """Return the monotonic second of the next try; ``None``: there is none."""
        return self._queue[0][0] if self._queue else None

    def put(self, lane: Lane) -> None:
        """Queue a lane for its next try."""
        lane.claim_ticket = next(self._tickets)
        heapq.heappush(self._queue, (lane.claim_at, lane.claim_ticket, lane))

    def take_due(self, limit: int, *, now: float, even_early: bool) -> list[DueClaim]:
        """Take the lanes whose try is due, with at most ``limit`` messages.

        Args:
            limit: Most messages.
            now: Monotonic seconds.
            even_early: Take those as well whose time has not yet come.
        """
        due: list[DueClaim] = []
        room = limit
        while self._queue and room > 0:
            if self._queue[0][0] > now and not even_early:
                break
            _, ticket, lane = heapq.heappop(self._queue)
            if ticket == lane.claim_ticket:
                lane.claim_ticket = None
                ids = lane.unowned_ids(room)
                due.append(
                    DueClaim(
                        lane=lane,
                        ids=ids,
                        is_hopeless=now >= lane.give_up_at,
                        is_kept_waiting=lane.is_kept_waiting,
                    )
                )
                room -= len(ids)
        return due

    def clear(self) -> None:
        """Forget all of them."""
        self._queue.clear()


@attrs.define(eq=False, kw_only=True)
class Lanes:
    """The lanes, one for each aggregate. Its user, the ``EagerQueue``, holds the lock.

    Attributes:
        on_ready: Called for each lane that may be sent from now on.
        on_waiting: Called for each lane that is to be claimed from now on.
        let_go: Called with how many messages take no room any more.
        size_bytes: The payloads in all lanes.
    """

    on_ready: Callable[[], None]
    on_waiting: Callable[[], None]
    let_go: Callable[[int], None]
    size_bytes: int = attrs.field(default=0, init=False)
    _by_aggregate: dict[tuple[str, str], Lane] = attrs.field(factory=dict, init=False)
    _ready: deque[Lane] = attrs.field(factory=deque, init=False)
    _claims: LaneClaims = attrs.field(factory=LaneClaims, init=False)
    _left_behind: set[tuple[str, str]] = attrs.field(factory=set, init=False)
    _passed: bool = attrs.field(default=False, init=False)

    def put(self, one: StoredMessage, give_up_at: float) -> None:
        """Add a message to the lane of its aggregate."""
        aggregate = one.message.aggregate
        lane = self._by_aggregate.get(aggregate)
        if lane is None:
            lane = self._by_aggregate[aggregate] = Lane.of(one, give_up_at)
            self.place(lane)
            return
        self._resize(lane, lane.size_bytes + len(one.message.payload))
        self._let_go_settled(lane, lane.add(one, give_up_at))
        if lane.claim_ticket is not None and lane.is_owned:
            self.place(lane)

    def place(self, lane: Lane) -> None:
        """Put a lane that nobody holds where its next message belongs."""
        lane.claim_ticket = None
        self._resize(lane, sum(len(one.message.payload) for one in lane.waiting))
        if not lane.waiting:
            self._end(lane)
        elif lane.is_owned:
            self._ready.append(lane)
            self.on_ready()
        else:
            self._claims.put(lane)
            self.on_waiting()

    def take_ready(self) -> Lane | None:
        """Take the lane that may be sent next; ``None``: there is none."""
        return self._ready.popleft() if self._ready else None

    def next_claim_at(self) -> float | None:
        """Return the monotonic second of the next claim; ``None``: there is none to make."""
        return self._claims.next_at()

    def take_due(self, limit: int, *, now: float, even_early: bool) -> list[DueClaim]:
        """Take the lanes whose head is to be claimed; see ``LaneClaims``."""
        return self._claims.take_due(limit, now=now, even_early=even_early)

    def claimed(
        self, lane: Lane, claims: Sequence[ClaimedMessage], taken: frozenset[int], now: float
    ) -> None:
        """Let a lane go on with what was claimed for it; see ``EagerQueue.claimed``."""
        if dropped := lane.forget(taken):
            self.let_go(dropped)
        if claims:
            self._let_go_settled(lane, lane.accept(claims))
        else:
            lane.postpone(now)
        self.place(lane)

    def drop(self, lane: Lane) -> list[StoredMessage]:
        """Remove what waits in a lane; return it, not yet let go."""
        dropped = list(lane.waiting)
        lane.waiting.clear()
        if not lane.sending:  # otherwise it ends when they are settled: nobody can pass it before
            self._end(lane)
        return dropped

    def drop_everything(self) -> list[StoredMessage]:
        """Remove what waits in any lane; return it, not yet let go."""
        dropped = [one for lane in list(self._by_aggregate.values()) for one in self.drop(lane)]
        self._ready.clear()
        self._claims.clear()
        return dropped

    def leave_behind(self, stored: Sequence[StoredMessage]) -> None:
        """Note messages that are not taken, and stand behind those of a lane."""
        aggregates = (one.message.aggregate for one in stored)
        self._left_behind.update(one for one in aggregates if one in self._by_aggregate)

    def take_passed(self) -> bool:
        """Say whether, since the last call, a lane has ended that had left messages behind."""
        passed, self._passed = self._passed, False
        return passed

    def _resize(self, lane: Lane, size_bytes: int) -> None:
        self.size_bytes += size_bytes - lane.size_bytes
        lane.size_bytes = size_bytes

    def _end(self, lane: Lane) -> None:
        self._resize(lane, 0)
        self._by_aggregate.pop(lane.aggregate, None)
        if lane.aggregate in self._left_behind:
            self._left_behind.remove(lane.aggregate)
            self._passed = True

    def _let_go_settled(self, lane: Lane, count: int) -> None:
        """Free the room of dropped messages; without a version, one may be unsent after all."""
        if count:
            self.let_go(count)
            self._left_behind.add(lane.aggregate)


@attrs.frozen(kw_only=True)
class FinishedLane:
    """A lane whose messages have been sent, or not, and wait to be settled.

    Attributes:
        lane: The lane; ``None`` for early results of a lane that is still being sent.
        outcome: What became of the messages.
        all_sent: Whether every one of them was confirmed.
    """

    lane: Lane | None
    outcome: Settlement
    all_sent: bool


@attrs.define(eq=False)
class Room:
    """Counts against a bound. Its user holds the lock.

    Attributes:
        capacity: Most messages held and reserved together.
        monotonic: The clock of the reservations, in seconds.
        held: Messages that are queued, being sent or not yet settled.
    """

    capacity: int
    monotonic: Callable[[], float] = time.monotonic
    held: int = attrs.field(default=0, init=False)
    _reserved: dict[str, tuple[int, float]] = attrs.field(factory=dict, init=False)
    _reserved_count: int = attrs.field(default=0, init=False)

    def reserve(self, token: str, count: int, lapse: float) -> bool:
        """Keep room for ``count`` messages until ``lapse``; return whether there was any."""
        if not self.is_left_for(count):
            return False
        self._reserved[token] = (count, lapse)
        self._reserved_count += count
        return True

    def redeem(self, token: str) -> bool:
        """Give up the room kept under that token; return whether there was any."""
        count, _ = self._reserved.pop(token, (0, 0.0))
        self._reserved_count -= count
        return count > 0

    def is_left_for(self, count: int) -> bool:
        """Say whether there is room; reservations that have lapsed keep none."""
        if self._fits(count):
            return True
        now = self.monotonic()
        for token, (_, lapse) in list(self._reserved.items()):
            if lapse < now:  # a transaction that ended without telling
                self.redeem(token)
        return self._fits(count)

    def _fits(self, count: int) -> bool:
        return self.held + self._reserved_count + count <= self.capacity
