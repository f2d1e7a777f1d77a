"""The fixtures and settings that bind the broker suite to a broker, and its test doubles."""

import datetime as dt
import threading
import time
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import ClassVar, Protocol

import attrs
import pytest

from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import EventPublishError
from pragmatic_ddd.ports import (
    Backlog,
    IEventManager,
    IEventMetrics,
    IOutboxStore,
    IStoredEventPublisher,
    OutboxMessage,
    PublishPath,
)
from pragmatic_ddd.testing.event_manager import EventManagerBinding, ParcelSent, SubscriberCalls

Stored = Callable[[DomainEvent], OutboxMessage]
_POLL_SECONDS = 0.02
ORDER_ADVICE = (
    "Send all events of an aggregate to one partition, which a BrokerAdapter gets as an argument. "
    "While one consumer has an unacknowledged message, give no other a later one of that partition"
)
_MAX_BLOCK_SECONDS = 120.0  # frees a handler that a failed test never released


@attrs.frozen(kw_only=True)
class BrokerMessage:
    """A message as read by a plain client of the broker.

    Attributes:
        attributes: The CloudEvents attributes (``id``, ``type``, ``subject`` and so on), without
            the broker-specific prefix.
        body: The message body.
    """

    attributes: Mapping[str, str]
    body: bytes


class IBrokerUnderTest(Protocol):
    """A real broker, with a topic and a consumer group that no other test uses.

    The ``broker`` fixture creates the topic if the broker requires it. After the test, the fixture
    shuts down the event managers and then deletes the resources it created.
    """

    @property
    @abstractmethod
    def topic(self) -> str:
        """The topic that the event managers publish to and consume from."""

    @property
    @abstractmethod
    def group(self) -> str:
        """The consumer group of the event managers."""

    @abstractmethod
    def manager(
        self,
        *,
        topic: str | None = None,
        group: str | None = None,
        metrics: IEventMetrics | None = None,
    ) -> IEventManager:
        """Return a new, unstarted event manager. Each call creates another consumer in the group.

        Configure it with the binding's ``attempts`` and ``delay``, a retry backoff of about 100 ms,
        a shutdown timeout of 2 s, and a serializer that can read ``CONTRACT_EVENTS``.

        Args:
            topic: The topic for all events. Defaults to the test's topic.
            group: The consumer group. Defaults to the test's group.
            metrics: Receives the event manager's metrics.
        """

    @abstractmethod
    def messages(self, topic: str | None = None) -> Sequence[BrokerMessage]:
        """Return a topic's messages, oldest first within each aggregate, without consuming them.

        Args:
            topic: The topic to read. Defaults to the test's topic.
        """

    @abstractmethod
    def dead_letters(self) -> Sequence[BrokerMessage]:
        """Return the dead letters of the test's group, if any."""

    @abstractmethod
    def send_foreign(self, body: bytes, attributes: Mapping[str, str]) -> None:
        """Send a message to the test's topic as a third-party client would.

        If the broker has partitions, use the partition of aggregate ``p-1``, so that events
        published afterwards are consumed after this message.

        Args:
            body: The message body.
            attributes: Unprefixed attributes, as in ``BrokerMessage``. May be empty.
        """

    @abstractmethod
    def outage(self) -> AbstractContextManager[None]:
        """Make the broker unreachable for the duration of the block.

        Close existing connections and refuse new ones, but keep stored messages. Not called if
        ``can_be_cut_off`` is false.
        """

    @abstractmethod
    def silence(self) -> AbstractContextManager[None]:
        """Keep connections open but send no responses for the duration of the block.

        Not called if ``can_be_silenced`` is false.
        """


@attrs.frozen(kw_only=True)
class ContractOutbox:
    """An outbox and a relay, used to test how the broker's responses affect outbox rows.

    Attributes:
        store: An empty outbox store.
        relay_once: Runs one relay cycle with the given publisher.
    """

    store: IOutboxStore
    relay_once: Callable[[IStoredEventPublisher], object]


@attrs.define(eq=False)
class ToldMetrics(IEventMetrics):
    """Records each metrics call as a tuple of the method name and its labels."""

    _calls: list[tuple[object, ...]] = attrs.field(factory=list, init=False)
    _changed: threading.Condition = attrs.field(factory=threading.Condition, init=False)

    def so_far(self, name: str) -> list[tuple[object, ...]]:
        """Return the labels of every call to the method ``name``, in order."""
        with self._changed:
            return self._labels_of(name)

    def wait_for(self, name: str, count: int, timeout_seconds: float) -> list[tuple[object, ...]]:
        """Wait for ``count`` calls to the method ``name`` and return their labels.

        Raises:
            AssertionError: The timeout expired.
        """
        with self._changed:
            if not self._changed.wait_for(
                lambda: len(self._labels_of(name)) >= count, timeout_seconds
            ):
                raise AssertionError(f"expected {count} calls to {name}, got {self._calls}")
            return self._labels_of(name)

    def published(self, event_type: str, path: PublishPath) -> None:
        """Record the call."""
        self._record("published", event_type, path)

    def publish_failed(self, event_type: str, path: PublishPath, *, counted: bool) -> None:
        """Record the call."""
        self._record("publish_failed", event_type, path, counted)

    def dead_lettered(self, event_type: str) -> None:
        """Record the call."""
        self._record("dead_lettered", event_type)

    def left_to_relay(self, count: int) -> None:
        """Record the call."""
        self._record("left_to_relay", count)

    def lease_lost(self, path: PublishPath, count: int) -> None:
        """Record the call."""
        self._record("lease_lost", path, count)

    def consumed(self, event_type: str, subscriber: str) -> None:
        """Record the call."""
        self._record("consumed", event_type, subscriber)

    def consume_failed(self, event_type: str, subscriber: str, *, final: bool) -> None:
        """Record the call."""
        self._record("consume_failed", event_type, subscriber, final)

    def relay_failed(self) -> None:
        """Record the call."""
        self._record("relay_failed")

    def backlog(self, backlog: Backlog) -> None:
        """Record the call."""
        self._record("backlog", backlog)

    def _record(self, *what: object) -> None:
        with self._changed:
            self._calls.append(what)
            self._changed.notify_all()

    def _labels_of(self, name: str) -> list[tuple[object, ...]]:
        return [labels[1:] for labels in self._calls if labels[0] == name]


class BrokerBinding(EventManagerBinding):
    """The fixtures and broker capabilities that all parts of the broker suite use.

    Optionally override the ``unauthorised`` fixture to return an unstarted event manager that can
    authenticate but cannot write to the test's topic.

    Attributes:
        patience: The maximum wait for a delivery or for recovery from an outage.
        attempts: The number of attempts before an event is dead-lettered. At least 2.
        delay: The delay of delayed subscribers, or ``None`` if they are not supported.
        largest_body_bytes: The size above which a body is permanently rejected, or ``None`` if
            there is no limit that a test can reach.
        misnamed_topic: An invalid topic name, or ``None`` if every name is valid.
        error_of_missing_topic: The exception raised when publishing to a missing topic, or ``None``
            if topics are created automatically.
        error_of_unauthorised: The exception raised when publishing without write permission.
        keeps_for_new_groups: Whether a new consumer group receives earlier messages.
        hands_over: Whether a consumer's remaining messages are reassigned when it shuts down,
            rather than when its process exits.
        can_be_cut_off: Whether ``outage`` is supported.
        can_be_silenced: Whether ``silence`` is supported.
    """

    works_in_process: ClassVar[bool] = False
    patience: ClassVar[dt.timedelta] = dt.timedelta(seconds=30)
    attempts: ClassVar[int] = 3
    delay: ClassVar[dt.timedelta | None] = dt.timedelta(seconds=1)
    largest_body_bytes: ClassVar[int | None] = None
    misnamed_topic: ClassVar[str | None] = None
    error_of_missing_topic: ClassVar[type[EventPublishError] | None] = None
    error_of_unauthorised: ClassVar[type[EventPublishError]] = EventPublishError
    keeps_for_new_groups: ClassVar[bool] = True
    hands_over: ClassVar[bool] = True
    can_be_cut_off: ClassVar[bool] = True
    can_be_silenced: ClassVar[bool] = True

    @pytest.fixture
    @abstractmethod
    def broker(self) -> IBrokerUnderTest:
        """Return the broker, with a new topic and group for each test."""

    @pytest.fixture
    @abstractmethod
    def stored(self) -> Stored:
        """Return a function that encodes an event as the application does."""

    @pytest.fixture
    @abstractmethod
    def outbox(self) -> ContractOutbox:
        """Return an empty outbox, and a relay."""

    @pytest.fixture
    def manager(self, broker: IBrokerUnderTest) -> IEventManager:
        """Return an unstarted event manager, as required by ``EventManagerContract``."""
        return broker.manager()

    @pytest.fixture
    def unauthorised(self) -> IEventManager | None:
        """Return an unstarted event manager that can authenticate but cannot write to the topic.

        The default, ``None``, skips the authorization tests.
        """
        return None

    @pytest.fixture
    def metrics(self) -> ToldMetrics:
        """Return a metrics recorder."""
        return ToldMetrics()

    @property
    def _seconds(self) -> float:
        return self.patience.total_seconds()

    def _wait_until(self, condition: Callable[[], bool], describe: Callable[[], object]) -> None:
        """Poll the condition until it holds. On timeout, fail with the result of ``describe``."""
        deadline = time.monotonic() + self._seconds
        while not condition():
            assert time.monotonic() < deadline, f"timed out; last state: {describe()}"
            time.sleep(_POLL_SECONDS)

    def _require_handover(self) -> None:
        if not self.hands_over:
            pytest.skip("a consumer keeps its assignment until its process exits")


class OutOfShelvesError(Exception):
    """Raised by ``ParcelDesk`` to simulate a handler failure."""


@attrs.define(eq=False)
class ParcelDesk:
    """A thread-safe subscriber that can fail on demand. Register its ``handle`` method.

    Attributes:
        tried: Every call in order, labelled with the aggregate id.
        done: The successful calls, in order of completion.
        overlaps: The ids of aggregates that had two events handled concurrently.
    """

    tried: SubscriberCalls = attrs.field(factory=SubscriberCalls, init=False)
    done: SubscriberCalls = attrs.field(factory=SubscriberCalls, init=False)
    overlaps: set[str] = attrs.field(factory=set, init=False)
    _to_fail: Counter[tuple[str, int]] = attrs.field(factory=Counter, init=False)
    _in_flight: Counter[str] = attrs.field(factory=Counter, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def fail(self, event: ParcelSent, *, times: int) -> None:
        """Make the next ``times`` calls for this event fail."""
        with self._lock:
            self._to_fail[_key(event)] = times

    def handle(self, event: ParcelSent) -> None:
        """Handle an event and record the call.

        Raises:
            OutOfShelvesError: A failure was requested with ``fail``.
        """
        self._take(event.aggregate_id)
        try:
            self.tried.add(event.aggregate_id, event)
            if self._should_fail(event):
                raise OutOfShelvesError(f"no shelf for {event.aggregate_id}-{event.number}")
            self.done.add(event.aggregate_id, event)
        finally:
            with self._lock:
                self._in_flight[event.aggregate_id] -= 1

    def numbers_tried(self, of: str) -> list[int]:
        """Return the parcel number of every call for aggregate ``of``."""
        return _numbers(self.tried.so_far(), of)

    def numbers_done(self, of: str) -> list[int]:
        """Return the parcel number of every successful call for aggregate ``of``."""
        return _numbers(self.done.so_far(), of)

    def _take(self, aggregate_id: str) -> None:
        with self._lock:
            self._in_flight[aggregate_id] += 1
            if self._in_flight[aggregate_id] > 1:
                self.overlaps.add(aggregate_id)

    def _should_fail(self, event: ParcelSent) -> bool:
        with self._lock:
            left = self._to_fail[_key(event)]
            self._to_fail[_key(event)] = max(0, left - 1)
        return left > 0


@attrs.define(eq=False)
class SlowDesk:
    """A subscriber that blocks until the test releases it. Register its ``handle`` method.

    Attributes:
        begun: The calls that have started.
        done: The calls that have finished.
        go_on: Set this event to release current and future calls.
    """

    begun: SubscriberCalls = attrs.field(factory=SubscriberCalls, init=False)
    done: SubscriberCalls = attrs.field(factory=SubscriberCalls, init=False)
    go_on: threading.Event = attrs.field(factory=threading.Event, init=False)

    def handle(self, event: ParcelSent) -> None:
        """Record the call and block until ``go_on`` is set."""
        self.begun.add("slow", event)
        self.go_on.wait(_MAX_BLOCK_SECONDS)
        self.done.add("slow", event)


def parcels(of: str, count: int) -> list[ParcelSent]:
    """Return events of one aggregate, numbered from 0."""
    return [ParcelSent(aggregate_id=of, number=number) for number in range(count)]


def first_times(numbers: list[int]) -> list[int]:
    """Return the first occurrence of each number, because duplicates may arrive late."""
    return list(dict.fromkeys(numbers))


def expect_numbers(actual: list[int], expected: list[int]) -> None:
    """Assert the numbers of an aggregate's events, and name the usual cause of a wrong order."""
    advice = "" if actual == sorted(actual) else f". {ORDER_ADVICE}"
    assert actual == expected, f"expected the events {expected}, got {actual}{advice}"


def _key(event: ParcelSent) -> tuple[str, int]:
    return event.aggregate_id, event.number


def _numbers(calls: list[tuple[str, DomainEvent]], of: str) -> list[int]:
    return [event.number for code, event in calls if code == of and isinstance(event, ParcelSent)]
