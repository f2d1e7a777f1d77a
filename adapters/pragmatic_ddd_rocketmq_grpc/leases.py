"""Tracks received messages, extends their invisible time, and acknowledges them.

The proxy gives a queue to one process at a time, so one lane holds all unacknowledged messages of a
queue. Their invisible time is the lane's lease: if it is not extended in time, another process may
receive them.
"""

import datetime as dt
import logging
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Sequence
from concurrent.futures import CancelledError, Future
from concurrent.futures import wait as wait_for
from typing import Final

import attrs

from pragmatic_ddd_rocketmq_grpc.messages import HeldMessage, Queue
from pragmatic_ddd_rocketmq_grpc.receiver import Receiver, ReceivingError

_logger = logging.getLogger(__name__)

SETTLE_TIMEOUT: Final = dt.timedelta(seconds=3)
"""The timeout for acknowledging, extending or releasing messages."""

_ZERO: Final = dt.timedelta()
_PERIOD_SECONDS: Final = 0.5
_MARGIN_SECONDS: Final = 1.0  # the invisible time may end this much earlier than requested


@attrs.define(eq=False)
class Lane:
    """The unacknowledged messages of one queue.

    Attributes:
        queue: The queue.
        lease_until: When the lease expires.
        waiting: The messages that await their first or next attempt, in order.
        current: The message whose handler is running.
        not_before: When the lane's backoff ends.
    """

    queue: Queue
    lease_until: float
    waiting: deque[HeldMessage] = attrs.field(factory=deque)
    current: HeldMessage | None = None
    not_before: float = 0.0

    def is_lost(self, now: float) -> bool:
        """Return whether the lease has expired."""
        return now >= self.lease_until

    def is_ready(self, now: float) -> bool:
        """Return whether the next message may be attempted now."""
        return self.has_next(now) and self.not_before <= now

    def has_next(self, now: float) -> bool:
        """Return whether a message may be attempted once any backoff has ended."""
        return self.current is None and bool(self.waiting) and not self.is_lost(now)

    def unacknowledged(self) -> list[HeldMessage]:
        """Return the current and the waiting messages, in order."""
        current = [] if self.current is None else [self.current]
        return [*current, *self.waiting]


@attrs.define(eq=False, kw_only=True)
class Lanes:
    """The lanes of a consumer. Polling pauses while ``capacity`` lanes are busy. Thread-safe."""

    capacity: int
    _lanes: OrderedDict[Queue, Lane] = attrs.field(factory=OrderedDict, init=False)
    _is_open: bool = attrs.field(default=True, init=False)
    _changed: "threading.Condition" = attrs.field(
        factory=threading.Condition, init=False, repr=False
    )

    def wait_for_capacity(self, *, within: dt.timedelta) -> bool:
        """Wait for capacity for another lane, and return whether there is any."""
        with self._changed:
            self._changed.wait_for(self._has_capacity, within.total_seconds())
            return self._has_capacity()

    def arrived(self, messages: Sequence[HeldMessage], *, lease_until: float) -> None:
        """Add received messages, which must be in order within each queue.

        If a queue already has a lane, its lease had expired, so they replace the waiting messages.
        """
        with self._changed:
            fresh: set[Queue] = set()
            for each in messages:
                queue = each.message.queue
                lane = self._lanes.setdefault(queue, Lane(queue, lease_until))
                if queue not in fresh:
                    fresh.add(queue)
                    lane.lease_until = lease_until
                    lane.waiting.clear()
                lane.waiting.append(each)
            self._changed.notify_all()

    def next(self) -> tuple[Lane, HeldMessage] | None:
        """Wait for a message to handle, and return it with its lane; ``None`` after the end."""
        with self._changed:
            while self._is_open:
                now = time.monotonic()
                lane = next((each for each in self._lanes.values() if each.is_ready(now)), None)
                if lane is not None:
                    lane.current = lane.waiting.popleft()
                    self._lanes.move_to_end(lane.queue)
                    return lane, lane.current
                self._changed.wait(self._next_backoff_ends_in(now))
            return None

    def settled(self, lane: Lane) -> list[HeldMessage]:
        """Finish the current message, and return it and its redeliveries for acknowledgement."""
        with self._changed:
            done = [] if lane.current is None else [lane.current]
            lane.current = None
            for message in done[:1]:
                while lane.waiting and _are_the_same(message, lane.waiting[0]):
                    done.append(lane.waiting.popleft())
            self._remove_if_empty(lane)
            self._changed.notify_all()
            return done

    def failed(self, lane: Lane, *, not_before: float) -> None:
        """Schedule a retry of the current message. The whole lane waits until then."""
        with self._changed:
            current, lane.current = lane.current, None
            lane.not_before = not_before
            is_lost = lane.is_lost(time.monotonic())
            if current is not None and not is_lost and not _was_redelivered(current, lane):
                lane.waiting.appendleft(current)
            self._remove_if_empty(lane)
            self._changed.notify_all()

    def to_extend(self, *, within: dt.timedelta) -> list[Lane]:
        """Return the lanes whose leases expire soon, and drop the messages of expired ones."""
        now = time.monotonic()
        with self._changed:
            for lane in list(self._lanes.values()):
                if lane.is_lost(now):
                    lane.waiting.clear()
                    self._remove_if_empty(lane)
            soon = now + within.total_seconds()
            return [lane for lane in self._lanes.values() if now < lane.lease_until <= soon]

    def unacknowledged(self, lane: Lane) -> list[HeldMessage]:
        """Return all messages of a lane, in order."""
        with self._changed:
            return lane.unacknowledged()

    def extended(self, lane: Lane, *, lease_until: float) -> None:
        """Record that a lane's lease was extended."""
        with self._changed:
            lane.lease_until = max(lane.lease_until, lease_until)

    def close(self) -> list[HeldMessage]:
        """Stop handing out messages, and return those that are waiting."""
        with self._changed:
            self._is_open = False
            left = [message for lane in self._lanes.values() for message in lane.waiting]
            for lane in list(self._lanes.values()):
                lane.waiting.clear()
                self._remove_if_empty(lane)
            self._changed.notify_all()
            return left

    def wait_until_idle(self, *, within: dt.timedelta) -> bool:
        """Wait for running handlers, and return whether they finished."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._running(), within.total_seconds())

    def _running(self) -> int:
        return sum(lane.current is not None for lane in self._lanes.values())

    def _has_capacity(self) -> bool:
        now = time.monotonic()
        busy = sum(lane.current is not None or lane.is_ready(now) for lane in self._lanes.values())
        return busy < self.capacity

    def _next_backoff_ends_in(self, now: float) -> float | None:
        pauses = [lane.not_before - now for lane in self._lanes.values() if lane.has_next(now)]
        return max(0.0, min(pauses)) if pauses else None

    def _remove_if_empty(self, lane: Lane) -> None:
        is_empty = lane.current is None and not lane.waiting
        if is_empty and self._lanes.get(lane.queue) is lane:
            del self._lanes[lane.queue]


def _are_the_same(one: HeldMessage, other: HeldMessage) -> bool:
    return one.message.queue_offset == other.message.queue_offset


def _was_redelivered(message: HeldMessage, lane: Lane) -> bool:
    return bool(lane.waiting) and _are_the_same(message, lane.waiting[0])


@attrs.frozen
class _Done:
    """A message to acknowledge before its lease expires."""

    message: HeldMessage
    lease_until: float


@attrs.define(eq=False, kw_only=True)
class Acknowledger:
    """Sends acknowledgements in the background and retries them. Thread-safe.

    A lost acknowledgement would block its queue until the lease expires, and cause a duplicate.
    """

    receiver: Receiver
    _in_flight: "dict[Future[None], _Done]" = attrs.field(factory=dict, init=False)
    _to_repeat: list[_Done] = attrs.field(factory=list, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def acknowledge(self, messages: Sequence[HeldMessage], *, lease_until: float) -> None:
        """Acknowledge messages without waiting."""
        for message in messages:
            self._send(_Done(message, lease_until))

    def repeat(self) -> None:
        """Resend the acknowledgements that failed, unless their leases have expired."""
        with self._lock:
            again, self._to_repeat = self._to_repeat, []
        for done in again:
            if time.monotonic() < done.lease_until:
                self._send(done)
            else:
                self._report_lost(done, "the proxy did not confirm it in time")

    def finish(self, *, within: dt.timedelta) -> None:
        """Wait for the in-flight acknowledgements."""
        with self._lock:
            in_flight = list(self._in_flight)
        wait_for(in_flight, timeout=within.total_seconds())

    def _send(self, done: _Done) -> None:
        future = self.receiver.acknowledge(done.message)
        with self._lock:
            self._in_flight[future] = done
        future.add_done_callback(self._on_response)

    def _on_response(self, future: "Future[None]") -> None:
        with self._lock:
            done = self._in_flight.pop(future)
        try:
            future.result()
        except ReceivingError as error:
            if error.is_too_late:
                self._report_lost(done, str(error))
                return
            with self._lock:
                self._to_repeat.append(done)
        except CancelledError:
            self._report_lost(done, "the consumer is shutting down")

    def _report_lost(self, done: _Done, reason: str) -> None:
        _logger.warning(
            "%s was handled, but not acknowledged, and may be redelivered: %s",
            done.message.message.where,
            reason,
        )


@attrs.define(eq=False, kw_only=True)
class LeaseRenewer:
    """Extends leases and retries acknowledgements, also while a shutdown waits for handlers."""

    receiver: Receiver
    lanes: Lanes
    acknowledger: Acknowledger
    _is_over: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)

    def run(self) -> None:
        """Run until ``end`` is called."""
        while not self._is_over.wait(_PERIOD_SECONDS):
            try:
                self._extend_lanes()
                self.acknowledger.repeat()
            except Exception:
                _logger.exception("consumer of %s: lease renewal failed", self.receiver.group)

    def end(self) -> None:
        """Stop. Remaining messages are redelivered when their leases expire."""
        self._is_over.set()

    def _extend_lanes(self) -> None:
        """Extend all lanes concurrently, so that one slow response does not delay the others."""
        invisible = self.receiver.invisible_time
        lease_until = time.monotonic() + invisible.total_seconds() - _MARGIN_SECONDS
        asked = [
            (
                lane,
                [self.receiver.extend(each, invisible) for each in self.lanes.unacknowledged(lane)],
            )
            for lane in self.lanes.to_extend(within=invisible / 2)
        ]
        every = [future for _, futures in asked for future in futures]
        wait_for(every, timeout=SETTLE_TIMEOUT.total_seconds())
        for lane, futures in asked:
            if _all_confirmed(futures, lane):
                self.lanes.extended(lane, lease_until=lease_until)


def problems_of(futures: "Sequence[Future[None]]", *, within: dt.timedelta) -> list[str]:
    """Wait for requests, and return a description of each failure."""
    done, left = wait_for(futures, timeout=within.total_seconds())
    problems = ["no response"] * len(left)
    for future in done:
        try:
            future.result()
        except (ReceivingError, CancelledError) as error:
            problems.append(f"{type(error).__name__}: {error}")
    return problems


def _all_confirmed(futures: "Sequence[Future[None]]", lane: Lane) -> bool:
    """Return whether all extensions were confirmed. Failed ones are retried in the next period."""
    problems = problems_of(futures, within=_ZERO)
    if problems:
        _logger.warning(
            "could not extend the invisible time on %s; retrying: %s", lane.queue, problems[0]
        )
    return not problems
