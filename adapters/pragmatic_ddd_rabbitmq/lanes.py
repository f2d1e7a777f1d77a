"""Schedules received messages: in order within an aggregate, concurrently across aggregates.

Each aggregate has a lane. A failed message stays at the head of its lane during its backoff. It is
not requeued on the broker, where later events of its aggregate would overtake it.
"""

import heapq
import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

import attrs

from pragmatic_ddd_rabbitmq.messages import ReceivedMessage

_MAX_WAIT_SECONDS: Final = 3600.0


@attrs.define(eq=False)
class _Lane:
    """The messages of one aggregate. The first may be active or in its backoff."""

    messages: deque[ReceivedMessage] = attrs.field(factory=deque)
    is_active: bool = False


@attrs.define(eq=False, kw_only=True)
class Lanes:
    """The unacknowledged messages of one consumer. Thread-safe.

    Attributes:
        is_exclusive: Returns whether a message must not be handled concurrently with any other.
    """

    is_exclusive: Callable[[ReceivedMessage], bool]
    _lanes: dict[str, _Lane] = attrs.field(factory=dict, init=False)
    _ready: deque[_Lane] = attrs.field(factory=deque, init=False)
    _backing_off: list[tuple[float, int, _Lane]] = attrs.field(factory=list, init=False)
    _active: int = attrs.field(default=0, init=False)
    _has_exclusive: bool = attrs.field(default=False, init=False)
    _is_closed: bool = attrs.field(default=False, init=False)
    _numbers: Iterator[int] = attrs.field(factory=itertools.count, init=False, repr=False)
    _changed: threading.Condition = attrs.field(factory=threading.Condition, init=False, repr=False)

    def put(self, message: ReceivedMessage) -> None:
        """Append a message to its aggregate's lane."""
        with self._changed:
            lane = self._lanes.setdefault(message.lane, _Lane())
            lane.messages.append(message)
            if len(lane.messages) == 1 and not lane.is_active:
                self._ready.append(lane)
                self._changed.notify()

    def take(self) -> ReceivedMessage | None:
        """Wait for the next message to handle. Return ``None`` after ``close``."""
        with self._changed:
            while not self._is_closed:
                wait = self._end_backoffs()
                message = self._next()
                if message is not None:
                    return message
                self._changed.wait(wait)
        return None

    def settled(self, message: ReceivedMessage) -> None:
        """Remove a message that was handled or dead-lettered."""
        with self._changed:
            lane = self._deactivate(message)
            if lane.messages and lane.messages[0] is message:
                lane.messages.popleft()
            self._advance(message.lane, lane)

    def hold(self, message: ReceivedMessage, until: float) -> None:
        """Keep a failed message at the head of its lane until a time on the monotonic clock."""
        with self._changed:
            lane = self._deactivate(message)
            if lane.messages and lane.messages[0] is message:
                heapq.heappush(self._backing_off, (until, next(self._numbers), lane))
                self._changed.notify_all()
            else:
                self._advance(message.lane, lane)

    def drop(self) -> None:
        """Discard all messages after a lost connection. The broker redelivers them.

        Active lanes are kept, so that a redelivered message waits for the running attempt.
        """
        with self._changed:
            self._ready.clear()
            self._backing_off.clear()
            for lane in self._lanes.values():
                lane.messages.clear()
            self._lanes = {name: lane for name, lane in self._lanes.items() if lane.is_active}

    def close(self) -> None:
        """Stop handing out messages."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def is_idle(self, *, within: float) -> bool:
        """Wait up to ``within`` seconds for running handlers, and return whether they finished."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._active, timeout=within)

    def _next(self) -> ReceivedMessage | None:
        if not self._ready or self._has_exclusive:
            return None
        lane = self._ready[0]
        message = lane.messages[0]
        if self.is_exclusive(message):
            if self._active:  # wait for the other handlers
                return None
            self._has_exclusive = True
        self._ready.popleft()
        lane.is_active = True
        self._active += 1
        return message

    def _end_backoffs(self) -> float:
        """Resume lanes whose backoff has ended, and return the seconds until the next one ends."""
        now = time.monotonic()
        while self._backing_off and self._backing_off[0][0] <= now:
            self._ready.append(heapq.heappop(self._backing_off)[2])
        return self._backing_off[0][0] - now if self._backing_off else _MAX_WAIT_SECONDS

    def _deactivate(self, message: ReceivedMessage) -> _Lane:
        lane = self._lanes[message.lane]
        lane.is_active = False
        self._active -= 1
        self._has_exclusive = False
        return lane

    def _advance(self, name: str, lane: _Lane) -> None:
        if lane.messages:
            self._ready.append(lane)
        else:
            del self._lanes[name]
        self._changed.notify_all()
