"""A unit of work over repositories: aggregates and their events in one local transaction.

For repositories without an ORM session. With SQLAlchemy's ORM, use the unit of work of its
adapter, or a plain session with the outbox attached.
"""

from collections.abc import Callable

import attrs
from attrs.validators import optional

from pragmatic_ddd.application.arguments import implements, is_callable, of_type
from pragmatic_ddd.application.outbox.eager.publisher import EagerOutboxPublisher
from pragmatic_ddd.application.outbox.encoding import EventEncoding
from pragmatic_ddd.application.unit_of_work import ChangeSet, RepositoryUnitOfWork
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.errors import ForeignEventError
from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import OutboxMessage, Reservation, StoredMessage


@attrs.define(kw_only=True, eq=False)
class OutboxUnitOfWork(RepositoryUnitOfWork):
    """Saves what it has loaded or was given, writes the outbox, and announces after the commit.

    Every aggregate that was added or registered is saved, and of the loaded ones those that
    raised events. Used by one thread, once.

    Committed inside a transaction that its thread has open already, it joins that: nothing is
    announced then, because the outer commit may never come, and the events are the relay's.

    Attributes:
        transactions: Where the local transaction comes from; the repositories and the store
            must join it.
        store: The outbox.
        encoding: How events are encoded.
        repositories: By aggregate class; a subclass uses its nearest base's.
        eager: Told of the stored events after the commit; without it they are the relay's.

    Raises:
        TypeError: Something else was given than is asked for.
    """

    store: IOutboxStore = attrs.field(validator=implements(IOutboxStore))
    encoding: EventEncoding = attrs.field(validator=of_type(EventEncoding))
    eager: EagerOutboxPublisher | None = attrs.field(
        default=None, validator=optional(of_type(EagerOutboxPublisher))
    )
    _changes: ChangeSet = attrs.field(init=False)
    _reservation: Reservation | None = attrs.field(default=None, init=False)

    @_changes.default
    def _new_changes(self) -> ChangeSet:
        return ChangeSet(self.repositories)

    def commit(self) -> None:
        """Save the aggregates and store their events in one transaction, then announce them.

        Logic and rules come before the transaction: what they read, they read on their own.

        Raises:
            ConcurrencyError: Somebody else changed one of the aggregates; nothing was stored.
            DomainError: Logic has refused, or rules are broken; nothing was stored.
            EventSerializationError: An event cannot be written; nothing was stored.
            OutboxStoreError: Nothing was stored, unless the connection was lost in the commit.
            UnitOfWorkError: It has ended.
        """
        self._changes.end()
        is_outermost = not self.transactions.is_active
        try:
            self._changes.run()
            stored = self.transactions.execute(lambda: self._store(owned=is_outermost))
        except BaseException:
            self._changes.undo()
            self._cancel()
            raise
        self._changes.forget()
        if self.eager is not None and is_outermost:
            self.eager.announce(stored, self._reservation)

    def _store(self, *, owned: bool) -> list[StoredMessage]:
        """Save, then store: the rows get their numbers after the aggregates are locked."""
        messages: list[OutboxMessage] = []
        for aggregate, events in self._changes.save():
            messages += self.encoding.encode_all(aggregate, events, version=aggregate.version)
        if not messages:
            return []
        if self.eager is not None and owned:
            self._reservation = self.eager.reserve(len(messages))
        return self.store.store(messages, reservation=self._reservation)

    def _cancel(self) -> None:
        if self.eager is not None and self._reservation is not None:
            self.eager.cancel(self._reservation)


@attrs.frozen(kw_only=True)
class OutboxRecorder:
    """Writes events to the outbox inside the caller's transaction.

    What it records has no version: no promised order, and no owner, so the relay or the eager
    path claims it first. Use aggregates where order matters.

    Attributes:
        encoding: How the application encodes events.
        write: Takes the message into the caller's transaction.
    """

    encoding: EventEncoding = attrs.field(validator=of_type(EventEncoding))
    write: Callable[[OutboxMessage], object] = attrs.field(validator=is_callable())

    def record(self, aggregate_type: str, aggregate_id: str, event: DomainEvent) -> None:
        """Record one event; it is stored if and only if the caller's transaction commits.

        Args:
            aggregate_type: Stable name of what the event is about, such as ``shop.order``.
            aggregate_id: Its identity; the event must carry the same.
            event: The fact.

        Raises:
            ForeignEventError: The event carries another id; nothing was recorded.
            EventSerializationError: A value cannot be written; nothing was recorded.
            OutboxStoreError: The caller's transaction must be rolled back.
        """
        if event.aggregate_id != aggregate_id:
            raise ForeignEventError(
                aggregate_type, aggregate_id, event.event_type, event.aggregate_id
            )
        self.write(self.encoding.encode(event, aggregate_type=aggregate_type))
