"""Waits until a consumer has received the messages that its broker had at the beginning.

Other services may keep publishing, so it does not wait for a topic to be quiet.
"""

import contextlib
import datetime as dt
import math
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Protocol

from pragmatic_ddd.application.capabilities import IReportsHealth, IReportsLag
from pragmatic_ddd.application.events.positions import GroupPositions, positions_of
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.inputs.arguments import offers
from pragmatic_ddd.application.payloads import occurred_at_in
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.ports import IEventManager, OutboxMessage
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.message_headers import OCCURRED_AT

POLL_SECONDS = 0.2
PREFETCH_SECONDS = 1.0  # for the messages that a consumer holds, and that the lag therefore omits
SILENCE_SECONDS = 5.0  # several times the longest wait of ``BrokerAdapter.receive``
OUTAGE_SECONDS = 20.0
STALL_SECONDS = 120.0  # longer than a broker takes to reassign the queues of a killed worker


class Arrivals:
    """Notes when an event from before the beginning last arrived. Thread-safe.

    Args:
        own_names: The service's own events, which count as earlier if they have no time.
    """

    def __init__(self, own_names: Collection[str]) -> None:
        self._own_names = own_names
        self._began_at = dt.datetime.now(dt.UTC)
        self._calls: set[object] = set()
        self._last_at = -math.inf

    @property
    def last_at(self) -> float:
        """A time on the monotonic clock. It is the present while such an event is being stored."""
        return time.monotonic() if self._calls else self._last_at

    @contextlib.contextmanager
    def storing(self, events: Sequence[ReceivedEvent]) -> Iterator[None]:
        """Wrap the call that stores these events."""
        if not any(self._is_earlier(event.message) for event in events):
            yield
            return
        call = object()
        self._calls.add(call)
        try:
            yield
        finally:
            self._last_at = time.monotonic()
            self._calls.remove(call)

    def _is_earlier(self, message: OutboxMessage) -> bool:
        text = message.headers.get(OCCURRED_AT) or occurred_at_in(message.payload) or ""
        try:
            return dt.datetime.fromisoformat(text) <= self._began_at
        except TypeError, ValueError:  # it is missing, invalid or without an offset
            return message.event_type in self._own_names


class IBacklogEnd(Protocol):
    """The end of a backlog.

    Attributes:
        is_empty: Whether the backlog is known to be empty, so that no consumer is needed.
    """

    is_empty: bool

    def is_reached(self, quiet_seconds: float) -> bool:
        """Take how long the consumer has been ready without receiving an earlier event.

        Raises:
            InfrastructureError: The broker has failed.
        """


def backlog_end(
    manager: IEventManager, topics: Collection[str], has_missing_rows: Callable[[], bool]
) -> IBacklogEnd:
    """Note the present end of these topics, as exactly as the event manager allows."""
    if (positions := positions_of(manager)) is not None:
        return _Offsets(positions, topics)
    # An event manager that cannot use its broker's administration reports no queue.
    if not offers(manager, IReportsLag) or not (lags := manager.consumer_lag(topics)):
        return _Silence(has_missing_rows)
    if any(lag.excludes_prefetched for lag in lags):
        raise InfrastructureError("a worker or another migration is still consuming them")
    return _Lag(manager, topics, {lag.topic for lag in lags if lag.messages})


def wait_for(end: IBacklogEnd, manager: IEventManager, arrivals: Arrivals) -> None:
    """Wait while a started consumer makes progress, or raise ``InfrastructureError``."""
    began_at = time.monotonic()
    ready_at = began_at
    failed_at = began_at
    while True:
        health = ComponentHealth.ready()
        if offers(manager, IReportsHealth):
            health = manager.check_health()
        now = time.monotonic()
        if health.is_ready:
            ready_at = now
        else:
            failed_at = now
        if end.is_reached(now - max(arrivals.last_at, failed_at)):
            return
        if now - ready_at > OUTAGE_SECONDS:
            raise InfrastructureError(f"the consumer is not ready: {health.detail}")
        if now - max(arrivals.last_at, began_at) > STALL_SECONDS:
            raise InfrastructureError(
                f"some are missing, but none has arrived for {STALL_SECONDS:g} s; check that no "
                "other process consumes in the group"
            )
        time.sleep(POLL_SECONDS)


class _Offsets:
    """The group has passed the last offset of each queue."""

    def __init__(self, positions: GroupPositions, topics: Collection[str]) -> None:
        self._positions = positions
        self._topics = topics
        self._ends = {queue: offsets.stop for queue, offsets in self._backlog().items()}
        self.is_empty = not self._ends

    def is_reached(self, quiet_seconds: float) -> bool:
        del quiet_seconds
        backlog = self._backlog()
        return all(
            queue not in backlog or backlog[queue].start >= end for queue, end in self._ends.items()
        )

    def _backlog(self) -> dict[str, range]:
        return {
            queue: offsets
            for topic in self._topics
            for queue, offsets in self._positions.backlog(topic).items()
        }


class _Lag:
    """Each queue has been empty once, and the consumer has stored what it had prefetched."""

    def __init__(self, manager: IReportsLag, topics: Collection[str], waiting: set[str]) -> None:
        self._manager = manager
        self._topics = topics
        self._waiting = waiting
        self._checked_at = 0.0
        self.is_empty = not waiting

    def is_reached(self, quiet_seconds: float) -> bool:
        if self._waiting:
            lags = self._manager.consumer_lag(self._topics)
            self._waiting &= {lag.topic for lag in lags if lag.messages}
            self._checked_at = time.monotonic()
            return False
        return min(quiet_seconds, time.monotonic() - self._checked_at) >= PREFETCH_SECONDS


class _Silence:
    """No earlier event arrives any more, and the outbox shows that none of the last is missing."""

    def __init__(self, has_missing_rows: Callable[[], bool]) -> None:
        self._has_missing_rows = has_missing_rows
        self.is_empty = False

    def is_reached(self, quiet_seconds: float) -> bool:
        return quiet_seconds >= SILENCE_SECONDS and not self._has_missing_rows()
