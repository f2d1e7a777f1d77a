"""What a broker has to provide for its contract: a topic, a group, and ways to disturb it.

event managers ──▶ a topic that no other test uses ──▶ event managers of one group
                        ▲               │
  send_foreign: what is no event        └──▶ messages: read without an event manager
"""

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


@attrs.define(eq=False)
class ToldMetrics(IEventMetrics):
    """Keeps each call as a tuple: the name of what was counted, then its labels."""

    _told: list[tuple[object, ...]] = attrs.field(factory=list, init=False)
    _changed: threading.Condition = attrs.field(factory=threading.Condition, init=False)

    def so_far(self, name: str) -> list[tuple[object, ...]]:
        """Return the labels of all calls of one name, in order."""
        with self._changed:
            return self._of(name)

    def wait_for(self, name: str, count: int, timeout_seconds: float) -> list[tuple[object, ...]]:
        """Return the same, once there are that many.

        Raises:
            AssertionError: There are fewer by then.
        """
        with self._changed:
            if not self._changed.wait_for(lambda: len(self._of(name)) >= count, timeout_seconds):
                raise AssertionError(f"{count} of {name} expected, told was {self._told}")
            return self._of(name)

    def published(self, event_type: str, path: PublishPath) -> None:
        """Keep it."""
        self._tell("published", event_type, path)

    def publish_failed(self, event_type: str, path: PublishPath, *, counted: bool) -> None:
        """Keep it."""
        self._tell("publish_failed", event_type, path, counted)

    def dead_lettered(self, event_type: str) -> None:
        """Keep it."""
        self._tell("dead_lettered", event_type)

    def left_to_relay(self, count: int) -> None:
        """Keep it."""
        self._tell("left_to_relay", count)

    def lease_lost(self, path: PublishPath, count: int) -> None:
        """Keep it."""
        self._tell("lease_lost", path, count)

    def consumed(self, event_type: str, subscriber: str) -> None:
        """Keep it."""
        self._tell("consumed", event_type, subscriber)

    def consume_failed(self, event_type: str, subscriber: str, *, final: bool) -> None:
        """Keep it."""
        self._tell("consume_failed", event_type, subscriber, final)

    def relay_failed(self) -> None:
        """Keep it."""
        self._tell("relay_failed")

    def backlog(self, backlog: Backlog) -> None:
        """Keep it."""
        self._tell("backlog", backlog)

    def _tell(self, *what: object) -> None:
        with self._changed:
            self._told.append(what)
            self._changed.notify_all()

    def _of(self, name: str) -> list[tuple[object, ...]]:
        return [labels[1:] for labels in self._told if labels[0] == name]


Stored = Callable[[DomainEvent], OutboxMessage]

_GLANCE_SECONDS = 0.02


@attrs.frozen(kw_only=True)
class BrokerMessage:
    """A message as any client of the broker reads it.

    Attributes:
        attributes: Its CloudEvents attributes by their plain names (``id``, ``type``,
            ``subject``, ``aggregateversion`` …): without the prefix that they have on this broker.
        body: Its content.
    """

    attributes: Mapping[str, str]
    body: bytes


class IBrokerUnderTest(Protocol):
    """A real broker, with a topic and a consumer group that no other test uses.

    The topic exists already, where topics have to be made. What was made is taken down after the
    test by the fixture that returns this, event managers first.
    """

    @property
    @abstractmethod
    def topic(self) -> str:
        """Where the event managers publish to, and consume from."""

    @property
    @abstractmethod
    def group(self) -> str:
        """Which consumer group the event managers belong to."""

    @abstractmethod
    def manager(
        self,
        *,
        topic: str | None = None,
        group: str | None = None,
        metrics: IEventMetrics | None = None,
    ) -> IEventManager:
        """Return a new event manager, not started; each call makes another member of the group.

        Its settings: ``attempts`` tries and ``delay`` as the binding says, pauses of about 100 ms
        between tries, at most 2 s for handlers at its shutdown. Its serializer knows
        ``CONTRACT_EVENTS``.

        Args:
            topic: Topic of all events, where it is not that of the test.
            group: Consumer group, where it is not that of the test.
            metrics: What it tells what it counts.
        """

    @abstractmethod
    def messages(self, topic: str | None = None) -> Sequence[BrokerMessage]:
        """Return what lies on a topic now, oldest first within each aggregate; consumes nothing.

        Args:
            topic: Which one, where it is not that of the test.
        """

    @abstractmethod
    def dead_letters(self) -> Sequence[BrokerMessage]:
        """Return the dead letters of the test's group; empty where there is none yet."""

    @abstractmethod
    def send_foreign(self, body: bytes, attributes: Mapping[str, str]) -> None:
        """Put a message on the test's topic as a stranger's client would.

        It must lie where the events of aggregate ``p-1`` lie, if the broker has partitions: what
        is published after it comes after it.

        Args:
            body: Its content.
            attributes: By their plain names, as in ``BrokerMessage``; possibly none.
        """

    @abstractmethod
    def outage(self) -> AbstractContextManager[None]:
        """Be out of reach of the event managers as long as the block runs.

        Connections are cut and new ones refused; what lies on topics stays. Not called where
        the binding says that it ``can_be_cut_off`` not.
        """

    @abstractmethod
    def silence(self) -> AbstractContextManager[None]:
        """Answer nothing as long as the block runs, though connections stay open.

        Not called where the binding says that it ``can_be_silenced`` not.
        """


@attrs.frozen(kw_only=True)
class ContractOutbox:
    """An outbox with a relay, for what a broker means to its rows.

    Attributes:
        store: An empty outbox.
        relay_once: Runs one round of a relay that publishes through what it is given.
    """

    store: IOutboxStore
    relay_once: Callable[[IStoredEventPublisher], object]


class BrokerBinding(EventManagerBinding):
    """Says what the broker can do, and provides it with three fixtures.

    Attributes:
        patience: How long anything may take to arrive, or to go on after an outage.
        attempts: How often its event managers try an event before it is a dead letter; at
            least 2.
        delay: After which its event managers call delayed subscribers; ``None``: they have no
            delayed delivery.
        largest_body_bytes: A larger body is refused for good; ``None``: none that could be tried.
        misnamed_topic: A name that no topic of this broker can have; ``None``: any will do.
        error_of_missing_topic: What publishing to a topic that does not exist raises; ``None``:
            it comes into being.
        error_of_unauthorised: What publishing raises for who may not write.
        keeps_for_new_groups: Whether a group that is new gets what was published before.
        hands_over: Whether what a shut down event manager has left goes to the next member at
            once; else when its process ends.
        can_be_cut_off: Whether ``outage`` works.
        can_be_silenced: Whether ``silence`` works.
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
        """Return the broker; it is made anew for each test."""

    @pytest.fixture
    @abstractmethod
    def stored(self) -> Stored:
        """Return what encodes an event as the application does."""

    @pytest.fixture
    @abstractmethod
    def outbox(self) -> ContractOutbox:
        """Return an empty outbox, and a relay."""

    @pytest.fixture
    def manager(self, broker: IBrokerUnderTest) -> IEventManager:
        """Return an event manager that is not started, as ``EventManagerContract`` asks for."""
        return broker.manager()

    @pytest.fixture
    def unauthorised(self) -> IEventManager | None:
        """Return an event manager on the test's topic that may log in and not write.

        It is not started. ``None``: the broker asks nobody who he is.
        """
        return None

    @pytest.fixture
    def metrics(self) -> ToldMetrics:
        """What an event manager was told to count."""
        return ToldMetrics()

    @property
    def _seconds(self) -> float:
        return self.patience.total_seconds()

    def _wait_until(self, is_so: Callable[[], bool], shown: Callable[[], object]) -> None:
        """Wait for something that nobody tells; fail with what is shown in place of it."""
        deadline = time.monotonic() + self._seconds
        while not is_so():
            assert time.monotonic() < deadline, f"not in time: {shown()}"
            time.sleep(_GLANCE_SECONDS)

    def _only_where_members_hand_over(self) -> None:
        if not self.hands_over:
            pytest.skip("a member keeps its share until its process ends")


def parcels(of: str, count: int) -> list[ParcelSent]:
    """Return events of one aggregate, numbered from 0."""
    return [ParcelSent(aggregate_id=of, number=number) for number in range(count)]


class OutOfShelvesError(Exception):
    """What the desk raises when it is told to fail."""


@attrs.define(eq=False)
class ParcelDesk:
    """Handles parcels. Give its ``handle`` to ``register_subscriber``; safe in many threads.

    Attributes:
        tried: Every call, in order, by the aggregate's id.
        done: Every call that did not fail, in the order in which they ended.
        overlaps: Aggregates two of whose events were in hand at the same time.
    """

    tried: SubscriberCalls = attrs.field(factory=SubscriberCalls, init=False)
    done: SubscriberCalls = attrs.field(factory=SubscriberCalls, init=False)
    overlaps: set[str] = attrs.field(factory=set, init=False)
    _to_fail: Counter[tuple[str, int]] = attrs.field(factory=Counter, init=False)
    _in_hand: Counter[str] = attrs.field(factory=Counter, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def fail(self, event: ParcelSent, *, times: int) -> None:
        """Have the next calls with an event fail."""
        with self._lock:
            self._to_fail[_key(event)] = times

    def handle(self, event: ParcelSent) -> None:
        """Take one in hand.

        Raises:
            OutOfShelvesError: It was told to fail.
        """
        self._take(event.aggregate_id)
        try:
            self.tried.add(event.aggregate_id, event)
            if self._is_to_fail(event):
                raise OutOfShelvesError(f"no shelf for {event.aggregate_id}-{event.number}")
            self.done.add(event.aggregate_id, event)
        finally:
            with self._lock:
                self._in_hand[event.aggregate_id] -= 1

    def numbers_tried(self, of: str) -> list[int]:
        """Return the numbers of an aggregate's parcels, a number for each call."""
        return _numbers(self.tried.so_far(), of)

    def numbers_done(self, of: str) -> list[int]:
        """Return the numbers of an aggregate's parcels, a number for each success."""
        return _numbers(self.done.so_far(), of)

    def _take(self, aggregate_id: str) -> None:
        with self._lock:
            self._in_hand[aggregate_id] += 1
            if self._in_hand[aggregate_id] > 1:
                self.overlaps.add(aggregate_id)

    def _is_to_fail(self, event: ParcelSent) -> bool:
        with self._lock:
            left = self._to_fail[_key(event)]
            self._to_fail[_key(event)] = max(0, left - 1)
        return left > 0


def first_times(numbers: list[int]) -> list[int]:
    """Return the numbers without those that came before: duplicates are allowed to come late."""
    return list(dict.fromkeys(numbers))


def _key(event: ParcelSent) -> tuple[str, int]:
    return event.aggregate_id, event.number


def _numbers(calls: list[tuple[str, DomainEvent]], of: str) -> list[int]:
    return [event.number for code, event in calls if code == of and isinstance(event, ParcelSent)]


_LONGEST_SECONDS = 120.0  # by then a test has failed that did not let it go


@attrs.define(eq=False)
class SlowDesk:
    """Has an event in hand until the test lets it go. Give its ``handle`` to a registry.

    Attributes:
        begun: Every call.
        done: Every call that has ended.
        go_on: Set it to let go of what is in hand, and of all that comes.
    """

    begun: SubscriberCalls = attrs.field(factory=SubscriberCalls, init=False)
    done: SubscriberCalls = attrs.field(factory=SubscriberCalls, init=False)
    go_on: threading.Event = attrs.field(factory=threading.Event, init=False)

    def handle(self, event: ParcelSent) -> None:
        """Take an event in hand."""
        self.begun.add("slow", event)
        self.go_on.wait(_LONGEST_SECONDS)
        self.done.add("slow", event)
