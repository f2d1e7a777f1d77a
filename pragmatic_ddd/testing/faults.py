"""Fault injection: a publisher of stored messages with scripted outcomes.

For example::

    publisher = ScriptedPublisher()
    publisher.next(fails("timeout"), confirms)  # the next two messages
    publisher.on("m-7", unavailable(), unavailable())  # two attempts for this message
    with publisher.always(unavailable()):  # an outage
        ...

Messages without a scripted outcome are confirmed, by the wrapped publisher if there is one.
"""

import datetime as dt
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import cast

import attrs

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
)
from pragmatic_ddd.ports import IStoredEventPublisher, OutboxMessage, Receipt

# Receives the message and a function that delivers it. Returns a receipt or raises an error.
Step = Callable[[OutboxMessage, Callable[[], Receipt]], Receipt]
TOPIC = "scripted"


def confirms(_: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
    """Deliver and confirm the message."""
    return confirm()


def fails(reason: str = "no answer") -> Step:
    """Raise ``EventPublishError``: a failure attributed to this message."""
    return _raising(EventPublishError, reason)


def goes_unconfirmed(reason: str = "no answer") -> Step:
    """Raise ``EventUnconfirmedError`` without delivering: a failure with an unknown cause."""
    return _raising(EventUnconfirmedError, reason)


def unavailable(reason: str = "connection refused") -> Step:
    """Raise ``BrokerUnavailableError``: the broker is unreachable."""
    return _raising(BrokerUnavailableError, reason)


def rejects(reason: str = "too large") -> Step:
    """Raise ``EventRejectedError``: the message is permanently rejected."""
    return _raising(EventRejectedError, reason)


def raises(error: Exception) -> Step:
    """Violate the port's contract by raising an arbitrary exception."""

    def step(_: OutboxMessage, __: Callable[[], Receipt]) -> Receipt:
        raise error

    return step


def returns(value: object) -> Step:
    """Violate the port's contract by returning an arbitrary value, such as a coroutine."""
    return lambda _, __: cast("Receipt", value)


def loses_the_answer(reason: str = "connection reset") -> Step:
    """Deliver the message but lose the acknowledgement, so that a retry creates a duplicate."""

    def step(message: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        confirm()
        raise EventUnconfirmedError(message.message_id, TOPIC, reason)

    return step


def waits_for(gate: threading.Event, timeout: dt.timedelta = dt.timedelta(seconds=30)) -> Step:
    """Block until ``gate`` is set, then confirm the message."""

    def step(message: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        if not gate.wait(timeout.total_seconds()):
            raise AssertionError(f"gate for message {message.message_id} was not set in {timeout}")
        return confirm()

    return step


def takes(duration: dt.timedelta, pass_time: Callable[[dt.timedelta], object]) -> Step:
    """Advance the test's clock, then confirm the message.

    Args:
        duration: The simulated duration of the send.
        pass_time: Advances the clock, for example ``SettableClock.advance``.
    """

    def step(_: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        pass_time(duration)
        return confirm()

    return step


@attrs.define(eq=False)
class ScriptedPublisher:
    """A thread-safe publisher that follows a script.

    Attributes:
        inner: The publisher that delivers messages. If ``None``, receipts are generated.
        longest_call: The maximum call duration that this publisher reports.
        side_by_side: The number of concurrent calls that this publisher reports as useful.
        tried: Every message passed to ``publish_stored``, in order.
        delivered: Every delivered message, in order, even if the caller received an error.
    """

    inner: IStoredEventPublisher | None = None
    longest_call: dt.timedelta = attrs.field(default=dt.timedelta(seconds=3), kw_only=True)
    side_by_side: int = attrs.field(default=1, kw_only=True)
    tried: list[OutboxMessage] = attrs.field(factory=list, init=False)
    delivered: list[OutboxMessage] = attrs.field(factory=list, init=False)
    _next: deque[Step] = attrs.field(factory=deque, init=False)
    _by_message: defaultdict[str, deque[Step]] = attrs.field(
        factory=lambda: defaultdict(deque), init=False
    )
    _always: Step = attrs.field(default=confirms, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def next(self, *steps: Step) -> None:
        """Script the next calls. Steps added with ``on`` take precedence."""
        with self._lock:
            self._next.extend(steps)

    def on(self, message_id: str, *steps: Step) -> None:
        """Script the next attempts for one message."""
        with self._lock:
            self._by_message[message_id].extend(steps)

    @contextmanager
    def always(self, step: Step) -> Iterator[None]:
        """Use ``step`` for all unscripted calls for the duration of the block."""
        before, self._always = self._always, step
        try:
            yield
        finally:
            self._always = before

    def delivered_ids(self) -> list[str]:
        """Return the ids of the delivered messages, in order."""
        with self._lock:
            return [message.message_id for message in self.delivered]

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        """Run the next scripted step for the message."""
        with self._lock:
            self.tried.append(message)
            step = self._step_for(message.message_id)
        return step(message, lambda: self._confirm(message))

    def _step_for(self, message_id: str) -> Step:
        for steps in (self._by_message[message_id], self._next):
            if steps:
                return steps.popleft()
        return self._always

    def _confirm(self, message: OutboxMessage) -> Receipt:
        generated = Receipt(f"{TOPIC}: {message.message_id}")
        receipt = generated if self.inner is None else self.inner.publish_stored(message)
        with self._lock:
            self.delivered.append(message)
        return receipt


def _raising(kind: type[EventPublishError], reason: str) -> Step:
    def step(message: OutboxMessage, _: Callable[[], Receipt]) -> Receipt:
        raise kind(message.message_id, TOPIC, reason)

    return step
