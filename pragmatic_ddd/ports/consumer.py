"""The port between a broker adapter and the consumer engine.

::

    reader thread:    source.receive() ──▶ lanes.add(messages), lanes.revoke(names)
    handler threads:  lanes ──▶ source.holds ──▶ subscribers ──▶ source.acknowledge
                                                      └──▶ source.dead_letter

A lane is a sequence of messages that are handled one at a time, in order: a partition, a stream, a
queue or an aggregate. All times are on the monotonic clock.
"""

import time
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Protocol

import attrs

from pragmatic_ddd.ports.foreign_message import ForeignMessage
from pragmatic_ddd.ports.outbox_claim import OutboxClaim
from pragmatic_ddd.ports.outbox_message import OutboxMessage

if TYPE_CHECKING:  # only a service with a broker loads it
    from pragmatic_ddd.ports.positions import Checkpoint


def _optional_name(_: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
    if value is not None and (not isinstance(value, str) or not value):
        raise ValueError(f"{attribute.name} = {value!r}: must be a non-empty string or None")


@attrs.frozen(kw_only=True)
class Addressee:
    """The intended recipients of a message.

    Attributes:
        subscriber: Deliver only to this subscriber and its dependents. ``None`` means all.
        only_this: Skip the dependents of ``subscriber``.
        consumer_group: Deliver only to this consumer group. ``None`` means all.
    """

    subscriber: str | None = attrs.field(default=None, validator=_optional_name)
    only_this: bool = False
    consumer_group: str | None = attrs.field(default=None, validator=_optional_name)


EVERYBODY = Addressee()


@attrs.frozen(kw_only=True)
class ReceivedEvent:
    """An event received from a broker, before its payload is deserialized.

    Attributes:
        message: The event in its stored form.
        addressee: The intended recipients.
        topic: The topic that it came from, or an empty string if unknown.
        has_stable_aggregate_id: False if a decoder generates another one for each copy of the
            message.
        is_from_outbox: Whether it comes from the service's own outbox. Broker adapters leave this
            and ``outbox_claim`` unset.
        outbox_claim: The claim on its outbox row, which is marked as sent in the same commit.
        checkpoint: The position that is stored in the same commit. The consumer engine sets it.
    """

    message: OutboxMessage
    addressee: Addressee = EVERYBODY
    topic: str = ""
    has_stable_aggregate_id: bool = True
    is_from_outbox: bool = attrs.field(default=False, eq=False, repr=False)
    outbox_claim: OutboxClaim | None = attrs.field(default=None, eq=False, repr=False)
    checkpoint: "Checkpoint | None" = attrs.field(default=None, eq=False, repr=False)


@attrs.define(eq=False)
class Failure:
    """The retry state of a message that failed.

    Attributes:
        error: The most recent error.
        attempts: The number of failed attempts.
        is_final: Whether the message is to be dead-lettered instead of retried.
        not_before: The earliest time of the next attempt, on the monotonic clock.
        pauses: The number of backoffs so far.
        since: When it first failed.
        outcomes: The outcomes of the subscribers that a retry does not call again, by code.
        details: Further headers for its dead letter.
    """

    error: BaseException
    attempts: int = 0
    is_final: bool = False
    not_before: float = 0.0
    pauses: int = 0
    since: float = attrs.field(factory=time.monotonic, init=False)
    outcomes: dict[str, Any] = attrs.field(factory=dict, init=False, repr=False)
    details: dict[str, str] = attrs.field(factory=dict, init=False, repr=False)


@attrs.frozen(eq=False, kw_only=True)
class InboundMessage[RawT]:
    """A message that was received and is not acknowledged yet.

    Attributes:
        raw: The adapter's own representation. The engine only passes it back.
        key: Identifies the message across its attempts and redeliveries.
        lane: The name of its lane.
        description: Names it in logs and errors: its id, topic and offset.
        event_type: The ``type`` attribute, or an empty string if it has none.
        read: Parses the message, or raises ``EventDeserializationError``.
        not_before: The earliest time of the first attempt. The rest of the lane waits too.
        is_exclusive: Whether no other message of this source may be handled at the same time.
        is_last_attempt: Whether to dead-letter it after one failure, even if it has attempts left.
        rejection: A reason to dead-letter it without calling any subscriber.
        around_attempt: Returns a context manager that is entered around each attempt.
        as_foreign: Returns the message for a topic's decoder, if the adapter supports formats.
            For a CloudEvent, the result needs its ``attributes``.
        checkpoint: The position after it, if the database holds it. Only built-in adapters set it.
    """

    raw: RawT
    key: str
    lane: Hashable
    description: str
    event_type: str
    read: Callable[[], ReceivedEvent]
    not_before: float = 0.0
    is_exclusive: bool = False
    is_last_attempt: bool = False
    rejection: Exception | None = None
    around_attempt: Callable[[], AbstractContextManager[object]] = nullcontext
    as_foreign: Callable[[], ForeignMessage] | None = None
    checkpoint: "Checkpoint | None" = None


class IIntake(Protocol):
    """Stores received events for the subscribers. Thread-safe.

    Both methods raise ``InboxUnavailableError`` if the database fails.
    """

    def store(self, events: Sequence[ReceivedEvent]) -> Collection[str]:
        """Store events for all subscribers of the group, and return the names that have any.

        Raises:
            EventDeserializationError: An event can never be stored. None was stored.
        """

    def is_subscribed(self, event_type: str) -> bool:
        """Return whether the group has a subscriber for an event name, in any process."""


class ILanes[RawT](Protocol):
    """The messages that one source has passed to the engine. Thread-safe."""

    @property
    def is_open(self) -> bool:
        """``False`` once the shutdown has begun. The source should then stop fetching."""

    @property
    def runnable(self) -> int:
        """The number of messages in lanes that are not waiting for a retry or a delay."""

    @property
    def busy_lanes(self) -> int:
        """The number of lanes that have messages and are not waiting for a retry or a delay."""

    def size(self, lane: Hashable) -> int:
        """Return the number of messages in a lane, including one that is being handled."""

    def is_running(self, lane: Hashable) -> bool:
        """Return whether a message of the lane is being handled or acknowledged."""

    def add(self, messages: Iterable[InboundMessage[RawT]]) -> None:
        """Append messages to their lanes."""

    def revoke(self, lanes: Collection[Hashable] | None = None) -> list[InboundMessage[RawT]]:
        """Remove and return the waiting messages of these lanes, or of all lanes.

        A running attempt continues. Its message is acknowledged if it succeeds, and released
        otherwise. Messages that are added to its lane later wait for it.
        """

    def wait_until(self, condition: Callable[[], bool], timeout: float) -> bool:
        """Wait for a condition on the lanes, and return its value.

        The condition must be cheap and must not block. The wait ends early when a shutdown has
        finished waiting for handlers.
        """


class IMessageSource[RawT](Protocol):
    """One connection or group member through which a consumer receives messages.

    ``receive`` and ``close`` are called by one thread. The other methods are called by handler
    threads, concurrently for different lanes, and possibly after ``close``.

    A method raises ``SourceUnavailableError`` if the broker cannot be used. The engine then calls
    it again after a backoff, and no message uses an attempt.
    """

    @property
    def name(self) -> str:
        """Names the source in logs and thread names."""

    def open(self, lanes: ILanes[RawT]) -> None:
        """Keep ``lanes`` and prepare to receive. An error fails the start."""

    def receive(self) -> None:
        """Add the messages that have arrived, and maintain the connection and its leases.

        It is called repeatedly, also while a shutdown waits for handlers, and should block for no
        more than about a second. The source limits how many messages it adds.

        Raises:
            SourceFailedError: The source can never receive again. The engine closes it.
        """

    def wake(self) -> None:
        """Make a blocked ``receive`` return early, if the client allows that."""

    def holds(self, message: InboundMessage[RawT]) -> bool:
        """Return whether this process may still handle a message, without calling the broker.

        While it is ``False``, the lane waits until the source regains or revokes it.
        """

    def acknowledge(self, messages: Sequence[InboundMessage[RawT]]) -> None:
        """Acknowledge messages that were handled or dead-lettered, in the order of each lane."""

    def release(self, messages: Sequence[InboundMessage[RawT]]) -> None:
        """Return messages that will not be handled here to the broker, for redelivery."""

    def dead_letter(self, message: InboundMessage[RawT], failure: Failure) -> None:
        """Write a dead letter, and return when the broker has confirmed it."""

    def close(self) -> None:
        """Send the remaining acknowledgements and disconnect, in bounded time.

        A handler that exceeded the shutdown timeout may still be running; see ``is_running``.
        """


@attrs.frozen(kw_only=True)
class ConsumerLag:
    """The messages of one topic or queue that a consumer group has not acknowledged.

    Attributes:
        topic: The topic or queue.
        messages: Their number.
        oldest_seconds: The age of the oldest, or ``None`` if the broker does not report it.
        excludes_prefetched: Whether ``messages`` omits those that a running consumer has received.
            It can then be zero although that consumer is stuck.
    """

    topic: str
    messages: int
    oldest_seconds: float | None = None
    excludes_prefetched: bool = False
