"""Finds the event that crashes its process, without blaming the events that ran beside it.

A crash does not show which event has caused it, so each one narrows the search::

    crashes   the next call
    1         records its start
    2, 3      runs apart from other suspects
    4         runs alone in its process
    5         none: the event is a dead letter

``ClaimedDelivery.crashes`` counts recorded starts, so it is one less. No crash uses an attempt.

The count starts again after a call that raises, a shutdown, a database outage or a replay.
"""

import contextlib
import functools
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._plain_text import escape_controls
from pragmatic_ddd.application.durable.subscribers import DurableSubscriber
from pragmatic_ddd.application.durable.supervision import CallSupervisor
from pragmatic_ddd.application.logs.log_fields import delivery_fields
from pragmatic_ddd.ports.deliveries import ClaimedDelivery

_logger = get_logger(__name__)

MAX_ISOLATED_CRASHES = 3

_TURN_WAIT_SECONDS = 1.0
# Neither the other calls nor the suspect may keep the whole process waiting for long.
_EXCLUSIVE_SECONDS = 60.0
_DRAIN_SECONDS = 10.0
_POLL_SECONDS = 0.05


def is_poison(delivery: ClaimedDelivery) -> bool:
    """Return whether a delivery has crashed its process in every isolated call."""
    return delivery.crashes > MAX_ISOLATED_CRASHES


class Isolation:
    """Lets the suspects of a process take turns. Thread-safe."""

    def __init__(self, supervisor: CallSupervisor) -> None:
        self._exclusive_until = 0.0
        self._supervisor = supervisor
        self._turn = threading.Lock()
        self._has_turn: dict[ClaimedDelivery, bool] = {}  # only one thread can pop an entry

    @property
    def is_exclusive(self) -> bool:
        """Whether a suspect has begun its last turn, so that no other call may start."""
        return time.monotonic() < self._exclusive_until

    @contextlib.contextmanager
    def turn(self, subscriber: DurableSubscriber, delivery: ClaimedDelivery) -> Iterator[bool]:
        """Yield whether the suspect may run. It waits briefly, to leave its worker to others."""
        acquire = functools.partial(self._turn.acquire, timeout=_TURN_WAIT_SECONDS)
        if not subscriber.workers.blocking(acquire):
            yield False
            return
        self._has_turn[delivery] = True
        try:
            is_last = delivery.crashes == MAX_ISOLATED_CRASHES
            _logger.warning(
                "event %s was running in subscriber %r when its process crashed or stalled, so %s",
                escape_controls(delivery.message.message_id),
                subscriber.name,
                "this process starts no other handler for up to a minute"
                if is_last
                else "it runs apart from other such events",
                extra=delivery_fields(delivery, subscriber.name),
            )
            if is_last:
                self._exclusive_until = time.monotonic() + _EXCLUSIVE_SECONDS
                self._wait_for_other_calls(subscriber)
            yield True
        finally:
            self.end_turn(delivery)

    def end_turn(self, delivery: ClaimedDelivery) -> None:
        """End a delivery's turn, if it has one. An abandoned worker may never leave ``turn``."""
        if self._has_turn.pop(delivery, False):
            self._exclusive_until = 0.0
            self._turn.release()

    def _wait_for_other_calls(self, subscriber: DurableSubscriber) -> None:
        deadline = time.monotonic() + _DRAIN_SECONDS
        while time.monotonic() < deadline:
            # Wait first, because another worker may be about to start a call.
            subscriber.workers.wait(Future(), _POLL_SECONDS)
            if all(call.is_abandoned for call in self._supervisor.calls()):
                return
