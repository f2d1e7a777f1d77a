"""Ports for the inbox, which deduplicates events for each subscriber.

The inbox record and the handler's writes share one transaction::

    begin ── record ──▶ handler(event, work) ──▶ commit both
               │            └── raises ──▶ roll back both
               └── already recorded ──▶ skip the handler

The guarantee covers one database. Side effects elsewhere cannot be rolled back.
"""

import enum
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Protocol

import attrs

from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.ports.event_place import EventPlace


@attrs.frozen(kw_only=True)
class Arrival:
    """The metadata of an event that was delivered to a subscriber.

    Attributes:
        subscriber: The subscriber's name, unique within the inbox's database.
        message_id: The event's id, which stays the same on redelivery.
        aggregate_type: Stable name of the aggregate's class, or empty if unknown.
        aggregate_id: Identity of the aggregate.
        place: The event's sequence position, or ``None`` if it has none.
        previous: Position of the aggregate's preceding event: ``BEFORE_ALL`` for the first event,
            or ``None`` if unknown.
        unplaced_because: A human-readable reason why ``place`` is ``None``.
        redriven: Whether it is a dead letter that is being delivered again.
    """

    subscriber: str
    message_id: str
    aggregate_type: str
    aggregate_id: str
    place: EventPlace | None = None
    previous: EventPlace | None = None
    unplaced_because: str = ""
    redriven: bool = False


class Handling(enum.Enum):
    """The outcome of passing an event to an inbox.

    Attributes:
        HANDLED: The handler ran, and its writes were committed with the inbox record.
        REPEATED: The handler was skipped, because this event or a later one of its aggregate was
            already handled.
    """

    HANDLED = "handled"
    REPEATED = "repeated"


@attrs.frozen(kw_only=True)
class EventGap:
    """An event arrived before earlier events of its aggregate. The handler was not called.

    Attributes:
        arrival: The event that arrived. Its ``previous`` is the last missing position.
        last: Position of the last event that the subscriber handled, or ``None``.
    """

    arrival: Arrival
    last: EventPlace | None


class IInbox[WorkT](Protocol):
    """Ensures that each subscriber handles each event once, across threads and processes.

    Implementations must pass ``InboxContract``.
    """

    @abstractmethod
    def handle(
        self, arrival: Arrival, handler: Callable[[WorkT], object], *, past_gap: bool = False
    ) -> Handling | EventGap:
        """Record the event and call the handler in one transaction, unless it is a duplicate.

        If calls for the same event overlap, one runs its handler and the others wait for it. The
        transaction has ended when this method returns. If it raises, nothing was written, unless
        the connection was lost during the commit; the next delivery then detects the outcome.

        Args:
            arrival: The event and the subscriber.
            handler: Receives the transaction, and must not commit it or roll it back.
            past_gap: Call the handler even if earlier events are missing. They then count as
                handled, unless they are redriven. Applies only to inboxes that detect gaps.

        Returns:
            The outcome, or an ``EventGap`` if the inbox detects missing events.

        Raises:
            ConcurrencyError: A concurrent transaction conflicted. Redeliver the event.
            InboxUnavailableError: The database failed, whatever the event, which should wait.
            OutboxStoreError: The database failed, possibly because of this event.
            UnitOfWorkError: The handler has ended the transaction; it was rolled back.
            UnplacedEventError: The inbox requires a sequence position, but the event has none.
            Exception: Any exception from the handler.
        """


@attrs.frozen(kw_only=True)
class GapDecision:
    """A gap policy's decision.

    Attributes:
        missing: Events to handle first, of the same aggregate, in order.
        go_on: Whether to handle the event even if a gap remains afterwards.
    """

    missing: Sequence[DomainEvent] = ()
    go_on: bool = False


class IGapPolicy(Protocol):
    """Decides how to proceed when an event's predecessors are missing."""

    @abstractmethod
    def decide(self, gap: EventGap) -> GapDecision:
        """Return a decision. Called outside any transaction, on each delivery.

        Raises:
            Exception: No decision is possible now. The event is redelivered.
        """


class IInboxCache(Protocol):
    """A fast cache of handled events that may evict any entry at any time.

    Entries are added after the commit, so they are correct unless the database loses committed
    transactions. Implementations must pass ``InboxCacheContract``.
    """

    @abstractmethod
    def is_known(self, subscriber: str, message_id: str) -> bool:
        """Return whether the event is cached as handled by the subscriber.

        Raises:
            InfrastructureError: The cache cannot be read.
        """

    @abstractmethod
    def note(self, subscriber: str, message_id: str) -> None:
        """Cache the event as handled by the subscriber.

        Raises:
            InfrastructureError: The cache cannot be written.
        """
