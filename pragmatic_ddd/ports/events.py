"""Ports for publishing events and delivering them to subscribers.

An event manager combines three roles: publisher, subscriber registry and lifecycle. Code should
depend only on the role that it uses.

Each event is published as one message, whether or not this process subscribes to it. Each consuming
service dispatches the message to its own subscribers.
"""

import datetime as dt
from abc import abstractmethod
from collections.abc import Sequence
from types import TracebackType
from typing import Protocol, Self

import attrs
from attrs import validators

from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.subscribers import ISubscriberRegistry


@attrs.frozen
class Receipt:
    """A broker's confirmation of an event, which is stored in the outbox row.

    Attributes:
        text: Message id and position, as the broker's own tools show them; at most 500
            characters are kept.
    """

    text: str = attrs.field(validator=validators.instance_of(str))


class IStoredEventPublisher(Protocol):
    """Publishes outbox messages exactly as they were stored. Thread-safe."""

    @property
    @abstractmethod
    def longest_call(self) -> dt.timedelta:
        """A constant upper bound on the duration of ``publish_stored``, even in an outage."""

    @property
    @abstractmethod
    def side_by_side(self) -> int:
        """The useful number of concurrent calls, each for a different aggregate; at least 1."""

    @abstractmethod
    def publish_stored(self, message: OutboxMessage) -> Receipt:
        """Publish the stored payload and headers, and wait for the broker's confirmation.

        An in-process publisher returns when the subscribers without dependencies have succeeded.
        This method does not retry. Calls for the same aggregate must not overlap.

        Raises:
            BrokerUnavailableError: The broker is unreachable, regardless of the message.
            EventRejectedError: The message was permanently rejected and was not sent.
            EventUnconfirmedError: No confirmation arrived, for an unknown reason. The message may
                have been delivered.
            EventPublishError: The failure is specific to this message, and a retry may succeed.
            UnknownEventTypeError: The event type is not registered (in-process only).
            EventDeserializationError: The payload is invalid (in-process only).
        """


class IPipelinedEventPublisher(IStoredEventPublisher, Protocol):
    """A publisher that can have many messages in flight. The relay sends it pipelined batches.

    ``longest_call`` also bounds ``publish_many``. The eager publisher still calls
    ``publish_stored`` for each message. A subclass that overrides ``publish_stored`` gets batches
    only if it also defines ``publish_many``, so that it sees every message.
    """

    @abstractmethod
    def publish_many(self, messages: Sequence[OutboxMessage]) -> Sequence[Receipt | Exception]:
        """Publish messages of different aggregates, and wait until each is confirmed or fails.

        This method does not retry. A failed message does not block the others.

        Args:
            messages: One or more messages, at most one per aggregate.

        Returns:
            For each message in order, its receipt or the error that ``publish_stored`` would raise.

        Raises:
            BrokerUnavailableError: The outcome of every message is unknown. After this or any other
                exception, each may have been delivered, and none is considered the cause.
        """


class IRunPublisher(IStoredEventPublisher, Protocol):
    """A publisher that sends several messages of one aggregate in one round trip. Optional.

    A run is a sequence of consecutive messages of one aggregate. Implement this port only if the
    broker stores a whole run or a prefix of it, in order: no message may be stored unless all
    before it were. ``longest_call`` also bounds ``publish_runs``.

    The relay and the eager publisher both use it. A subclass that overrides ``publish_stored`` or
    ``publish_many`` gets runs only if it also defines ``publish_runs``. See ``BrokerContract``.
    """

    @property
    @abstractmethod
    def publishes_runs(self) -> bool:
        """Whether to use ``publish_runs``. It may depend on the settings or the client.

        It is read before each batch, so ``publish_runs`` must still work, or report errors, just
        after it has become false.
        """

    @abstractmethod
    def publish_runs(
        self, runs: Sequence[Sequence[OutboxMessage]]
    ) -> Sequence[Sequence[Receipt | Exception]]:
        """Publish runs of different aggregates, and wait until each is confirmed or fails.

        This method does not retry. A failed run does not block the others.

        Args:
            runs: One or more non-empty runs, at most one per aggregate.

        Returns:
            For each run, the results of a non-empty prefix: the receipts of the confirmed
            messages, followed by at most one error, which ``publish_stored`` would raise for the
            next message. If there is no error, the remaining messages were not sent, for example
            because of a size limit, and the caller passes them again. After an error that leaves
            the outcome unknown, the remaining messages may have been stored too. An error for
            the run as a whole must be retryable: the caller then retries its first message alone.

        Raises:
            BrokerUnavailableError: The outcome of every message is unknown. After this or any other
                exception, each may have been delivered, and none is considered the cause.
        """


class ITopicPublisher(Protocol):
    """Publishes to an explicit topic. Thread-safe. Every broker event manager implements it."""

    @abstractmethod
    def publish_to(self, topic: str, message: OutboxMessage) -> Receipt:
        """Publish a message unchanged and wait for the broker's confirmation.

        This method does not retry. Calls for the same aggregate must not overlap.

        Args:
            topic: The destination topic. No ``ITopicResolver`` is used.
            message: The message. Its id, type and aggregate id must not be empty.

        Raises:
            ValueError: The topic is invalid for the broker. Nothing was sent.
            EventPublishError: See ``IStoredEventPublisher.publish_stored``.
        """


class IEventPublisher(Protocol):
    """Publishes events directly, without an outbox. An unconfirmed event may be lost."""

    @abstractmethod
    def publish(
        self, event: DomainEvent, *, subscriber: str | None = None, only_this: bool = False
    ) -> Receipt:
        """Publish one event and wait for the confirmation.

        An in-process publisher may return once the event is queued for its worker threads, which
        retry failures.

        Args:
            event: A named event.
            subscriber: Code of a single subscriber to deliver to. Defaults to all subscribers.
            only_this: Whether to skip the subscribers that depend on ``subscriber``.

        Raises:
            EventPublishError: See ``publish_stored``.
            EventSerializationError: A value cannot be serialized. Nothing was sent.
            SubscriptionError: The subscriber does not exist (in-process only).
        """

    @abstractmethod
    def publish_all(self, events: Sequence[DomainEvent]) -> list[Receipt]:
        """Publish events in the given order, stopping at the first that fails.

        Raises:
            EventPublishError: See ``publish``; the events before it were confirmed.
        """


class ILifecycle(Protocol):
    """A component that is started once and shut down once."""

    @abstractmethod
    def start(self) -> None:
        """Start the component. Idempotent, but starting after ``shutdown`` is an error.

        Raises:
            InfrastructureError: Startup failed. No resources are held, and the call can be retried.
        """

    @abstractmethod
    def shutdown(self) -> None:
        """Finish in-flight work within a time limit and release all resources.

        This method is idempotent and never raises. Nothing is published afterwards.
        """


class IEventManager(
    IEventPublisher, IStoredEventPublisher, ISubscriberRegistry, ILifecycle, Protocol
):
    """Combines publisher, subscriber registry and lifecycle. Usable as a context manager.

    Implementations must pass ``EventManagerContract``.
    """

    @abstractmethod
    def __enter__(self) -> Self:
        """Start the manager and return it."""

    @abstractmethod
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Shut down."""


class ITopicResolver(Protocol):
    """Maps events to topics. Must be deterministic and thread-safe."""

    @abstractmethod
    def resolve(self, event_type: str, *, subscriber: str | None = None) -> str:
        """Return the subscriber's topic, falling back to the event's and then to the default.

        Args:
            event_type: Stable name of the event.
            subscriber: Code of the target subscriber, if any.

        Raises:
            ConfigurationError: No topic is configured for the event, and there is no default.
        """


@attrs.frozen(kw_only=True)
class Durability:
    """A durability profile: the failures that a confirmed message is guaranteed to survive.

    Stricter broker settings may provide more. The profile does not rely on them, because an event
    manager knows only its own settings.

    Attributes:
        name: The name that selects the profile in the configuration.
        sent_means: One sentence that describes what a confirmation guarantees.
        survives_process_crash: Whether the message survives a crash of the broker process.
        survives_power_loss: Whether it survives a power failure of the broker host.
        survives_node_loss: Whether it survives the loss of the broker host and its disk.
    """

    name: str = attrs.field(validator=validators.min_len(1))
    sent_means: str = attrs.field(validator=validators.min_len(1))
    survives_process_crash: bool
    survives_power_loss: bool
    survives_node_loss: bool

    def __str__(self) -> str:
        return f"{self.name}: {self.sent_means}"
