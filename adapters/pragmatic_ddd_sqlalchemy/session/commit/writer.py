"""Writing of a session's events to the outbox, just before the outermost commit.

The steps are::

    touch, flush, build deferred events (until stable) ──▶ encode ──▶ reserve ──▶ INSERT

The rows are inserted after the aggregates' UPDATE, in the same transaction, so within an aggregate
the order of row ids is the order of commits. Events must use the same connection as their
aggregates. Any other set-up is rejected, because it would not be atomic.
"""

import contextlib
import logging
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Protocol

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.outbox.encoding import EventEncoding
from pragmatic_ddd.domain import AggregateRoot, DomainEvent, Saga
from pragmatic_ddd.domain.entity import id_of, is_identified_by, message_key
from pragmatic_ddd.domain.scheduling import NEEDS_TIMER_TABLE
from pragmatic_ddd.errors import ForeignEventError, UnitOfWorkError
from pragmatic_ddd.ports import OutboxMessage, Reservation, StoredMessage
from pragmatic_ddd.ports.timers import TimerChange, TimerKind
from pragmatic_ddd_sqlalchemy.event_places import EventPlaces
from pragmatic_ddd_sqlalchemy.session.commit.connection import outbox_connection
from pragmatic_ddd_sqlalchemy.session.commit.flushing import flush_until_stable, touch_unwritten
from pragmatic_ddd_sqlalchemy.session.commit.timers import (
    changes_of_deleted,
    removals_of,
    requested_changes,
    start_saga,
    timer_changes,
)
from pragmatic_ddd_sqlalchemy.session.consistency.invariants import check_commit
from pragmatic_ddd_sqlalchemy.session.consistency.versioning import version_of
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.pins import Pin
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.state.unmapped import UnmappedAggregate
from pragmatic_ddd_sqlalchemy.session.structure.keys import omitted_key_columns
from pragmatic_ddd_sqlalchemy.session.structure.loading import load_whole
from pragmatic_ddd_sqlalchemy.session.structure.mapping_problems import mapping_problems
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import find_unmapped
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows

_logger = logging.getLogger(__name__)
_misuse = MisuseLog(__name__)


class IEagerPath(Protocol):
    """The part of ``EagerOutboxPublisher`` that a transaction needs."""

    @abstractmethod
    def reserve(self, count: int) -> Reservation | None:
        """Reserve capacity for rows about to be inserted. Return ``None`` if there is none."""

    @abstractmethod
    def announce(self, stored: Sequence[StoredMessage], reservation: Reservation | None) -> None:
        """Queue committed rows for publishing. Never raises."""

    @abstractmethod
    def cancel(self, reservation: Reservation) -> None:
        """Cancel a reservation whose transaction did not commit. Never raises."""


class IJobSubscribers(Protocol):
    """The subscribers of an application's jobs. The methods ignore the names of other events."""

    @abstractmethod
    def check(self, event_types: Collection[str]) -> None:
        """Raise ``SubscriptionError`` if no subscriber would receive one of these jobs."""

    @abstractmethod
    def register(
        self, connection: sa.Connection, event_types: Collection[str]
    ) -> Callable[[], None] | None:
        """Store the missing subscriptions to these jobs, in the connection's transaction.

        Returns:
            A function that lets later calls skip the subscriptions that this one has found. Call
            it only once the transaction has committed. Until then, a rollback or a failover can
            still remove them.
        """


@attrs.frozen(kw_only=True)
class OutboxWriter:
    """Writes the events of a session's transaction to the outbox and notifies the eager path.

    Attributes:
        store: Inserts the rows on the session's connection.
        encoding: How events are encoded.
        eager: Notified after the commit. With ``None``, the relay publishes all events.
        places: Adds previous sequence positions to the messages, if set.
        timers: Stores scheduled events. With ``None``, they are rejected.
        jobs: Returns the subscribers of jobs, which are known only after the outbox is attached.
    """

    store: SqlAlchemyOutboxStore
    encoding: EventEncoding
    eager: IEagerPath | None = None
    places: EventPlaces | None = None
    timers: TimerRows | None = None
    jobs: Callable[[], IJobSubscribers | None] = lambda: None
    _checked_classes: set[type] = attrs.field(factory=set, init=False)
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)
    _statement: sa.Update = attrs.field(init=False, repr=False)

    @_statement.default
    def _write_to_the_outbox(self) -> sa.Update:
        return sa.update(self.store.table)  # SQLAlchemy's routing recipe sends Insert to replicas

    def before_flush(self, session: Session, stack: FrameStack) -> None:
        """Make the flush write every aggregate that has events.

        Raises:
            UnitOfWorkError: The events cannot be stored in the same transaction, so the flush must
                not run.
        """
        pins = stack.unwritten.items()
        states = [state for state, pin in pins if pin.event_count and state not in stack.checked]
        if states:
            self._connect(session, stack, states)
        if not stack.is_touched:
            touch_unwritten(session, stack)
        # No mapper event reports a deleted aggregate whose row the flush reuses for a new one.
        for one in () if self.timers is None else session.deleted:
            if isinstance(one, AggregateRoot):
                self.note_removal(stack, one)
        if self.timers is not None and any(frame.removals for frame in stack.frames):
            stack.top.successors += [new for new in session.new if isinstance(new, Saga)]

    def note_removal(self, stack: FrameStack, aggregate: AggregateRoot) -> None:
        """Cancel the timers of an aggregate that is about to be deleted, at the commit."""
        if self.timers is not None and aggregate.aggregate_name:
            stack.top.removals[instance_state(aggregate)] = removals_of(aggregate)

    def note_start(self, connection: sa.Connection, saga: Saga) -> None:
        """Record the instance of a saga that the application itself has inserted."""
        if self.timers is None:
            raise UnitOfWorkError(f"saga {saga.aggregate_name} needs Application(durable=True)")
        start_saga(self.timers, connection, saga)

    def write(self, session: Session, stack: FrameStack) -> None:
        """Store the events of a transaction that is about to commit.

        Raises:
            BrokenRuleAggregateError: A rule or an invariant is broken. Nothing was stored.
            ForeignEventError: An aggregate's id was changed after it raised an event.
            SubscriptionError: A job has no subscriber. Nothing was stored.
            UnitOfWorkError: The events cannot be stored atomically, or building them keeps raising
                more. Nothing was stored; roll back.
        """
        stack.status.has_unstored |= bool(stack.pins)
        pins = flush_until_stable(session, stack)
        # Every aggregate now has the state that is stored, whichever repository has written it.
        stack.check_rules()
        if stack.top.to_check or stack.unmapped is not None:
            check_commit(stack)
        for aggregate in stack.returned:
            load_whole(session, aggregate)
        messages, changes = self._to_store(session, stack, pins)
        states = [state for state, _ in pins]
        jobs = self.jobs()
        event_types = () if jobs is None else _published_types(messages, changes)
        if jobs is not None:
            jobs.check(event_types)
        if changes:
            if self.timers is None:
                raise UnitOfWorkError(NEEDS_TIMER_TABLE)
            stack.timer_due_in = self.timers.apply(self._connect(session, stack, states), changes)
        if messages:
            self._store(session, stack, messages, states)
        if jobs is not None and event_types:
            # After the inserts, because SQLite cannot wait for the write lock once it has read.
            with self._releasing_reservation_on_error(stack):
                connection = stack.connection or self._connect(session, stack, ())
                stack.remember_subscriptions = jobs.register(connection, event_types)
        stack.is_sealed = True
        stack.status.has_unstored = False

    def finish(self, stack: FrameStack) -> None:
        """Announce the committed rows to the eager path, or cancel the reservation.

        Errors are logged and not raised, because they cannot change the transaction's outcome.
        """
        if stack.remember_subscriptions and stack.is_committed and not stack.is_joined:
            stack.remember_subscriptions()
        if stack.timer_due_in is not None and stack.is_committed and self.timers is not None:
            self.timers.wake(stack.timer_due_in)
        if stack.is_committed and stack.stored and stack.reservation is None:
            # The store itself sees when a connection of its own engine has finished.
            connection = stack.connection
            if connection is not None and connection.engine.pool is not self.store.engine.pool:
                self.store.notify_relays()
        if self.eager is None or stack.is_joined:
            return
        try:
            if stack.is_committed and stack.stored:
                self.eager.announce(stack.stored, stack.reservation)
            elif stack.reservation is not None:
                self.eager.cancel(stack.reservation)
        except Exception:  # the transaction has ended, so the caller cannot act on this
            _logger.exception("eager path failed: %d events left to the relay", len(stack.stored))

    def _to_store(
        self, session: Session, stack: FrameStack, pins: list[tuple[State, Pin]]
    ) -> tuple[list[OutboxMessage], list[TimerChange]]:
        """Return the messages and timers of mapped aggregates, unmapped ones and recorders."""
        messages = self._messages(stack, pins)
        changes = (
            list(changes_of_deleted(session, stack.top.removals)) if stack.top.removals else []
        )
        if len(messages) < sum(len(pin.built) for _, pin in pins):
            changes += requested_changes(pins, self.encoding)
        if stack.unmapped is not None:
            for entry in stack.unmapped.build(has_connected=bool(stack.shares)):
                messages += self._unmapped_messages(entry)
                changes += self._unmapped_timers(entry)
        for record in stack.top.records:
            if isinstance(record, TimerChange):
                changes.append(record)
            else:
                messages.append(record)
        return messages, changes

    def _messages(
        self, stack: FrameStack, pins: Iterable[tuple[State, Pin]]
    ) -> list[OutboxMessage]:
        """Encode the events with their sequence position: the written version and an index."""
        changes: dict[tuple[object, str, int], tuple[AggregateRoot, list[DomainEvent]]] = {}
        for state, pin in pins:
            aggregate = pin.aggregate
            if not (events := [one for one in pin.built if isinstance(one, DomainEvent)]):
                continue
            write = stack.write_of(state)
            # Recorded events of an instance that left without a write have no version of their own.
            is_recorded_only = write is None and pin.left_with and not pin.committed_count
            version = 0 if is_recorded_only else version_of(aggregate, state, write)
            self._check_mapping(state)
            _check_id_unchanged(aggregate, state, events)
            key = message_key(aggregate, events[0].aggregate_id)
            if len(state.mapper.primary_key) > 1 and key == events[0].aggregate_id:
                self._check_computed_id(aggregate, key)
            # Grouped with another instance's events, they could overtake a version in between.
            group = state if is_recorded_only else aggregate.aggregate_name
            change = group, key, version
            changes.setdefault(change, (aggregate, []))[1].extend(events)
        return [
            message
            for (*_, version), (aggregate, events) in changes.items()
            for message in self.encoding.encode_all(aggregate, events, version=version)
        ]

    def _unmapped_messages(self, entry: UnmappedAggregate) -> list[OutboxMessage]:
        kind: type = type(entry.aggregate)
        is_unversioned = not entry.version if entry.built else entry.aggregate.is_new
        if is_unversioned:
            self._misuse.once("unversioned-aggregate", kind).warn(
                "%s is not mapped, and no repository has advanced its version: a missing save or a "
                "lost update goes unnoticed, and its events keep their commit order only if each "
                "transaction updates, deletes or locks its row. Have the repository check the "
                "version, and set aggregate.version = aggregate.new_version after each write",
                kind.__qualname__,
            )
        return self.encoding.encode_all(entry.aggregate, entry.events, version=entry.version)

    def _unmapped_timers(self, entry: UnmappedAggregate) -> Iterator[TimerChange]:
        if not entry.is_removed:
            yield from timer_changes(entry.aggregate, entry.built, self.encoding)
        elif self.timers is not None and entry.aggregate.aggregate_name:
            yield from removals_of(entry.aggregate)

    def _check_mapping(self, state: State) -> None:
        if state.class_ not in self._checked_classes:
            self._checked_classes.add(state.class_)
            for problem in mapping_problems(state.mapper):
                _misuse.always("unsafe-aggregate-mapping").warn("%s", problem)
            for field in find_unmapped([state.mapper]):  # the start may not have seen the class
                field.warn_once()

    def _check_computed_id(self, aggregate: AggregateRoot, aggregate_id: str) -> None:
        kind: type = type(aggregate)
        if self._misuse.has_logged("ambiguous-aggregate-id", kind):
            return
        if omitted := omitted_key_columns(aggregate, aggregate_id):
            self._misuse.once("ambiguous-aggregate-id", kind).warn(
                "%s.id %r appears to omit the primary key column %s: rows with the same id count "
                "as one aggregate, and a watermark inbox drops their events. Unless the id is "
                "unique already, compute it from every key column",
                kind.__qualname__,
                aggregate_id,
                ", ".join(omitted),
            )

    def _store(
        self,
        session: Session,
        stack: FrameStack,
        messages: list[OutboxMessage],
        states: Sequence[State],
    ) -> None:
        connection = stack.connection
        if connection is None or not stack.checked.issuperset(states):
            connection = self._connect(session, stack, states)
        stack.is_inserting = True
        if self.places is not None:
            messages = self.places.with_previous_positions(connection, messages)
        if self.eager is not None and not stack.is_joined:
            stack.reservation = _reserve(self.eager, len(messages))
        with self._releasing_reservation_on_error(stack):
            stack.stored = self.store.store_in(connection, messages, stack.reservation)

    @contextlib.contextmanager
    def _releasing_reservation_on_error(self, stack: FrameStack) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.finish(stack)
            stack.reservation = None
            raise

    def _connect(
        self, session: Session, stack: FrameStack, states: Iterable[State]
    ) -> sa.Connection:
        return outbox_connection(
            session, stack, states, store=self.store, statement=self._statement
        )


def _published_types(messages: Iterable[OutboxMessage], changes: Iterable[TimerChange]) -> set[str]:
    """Return the names of the events that are published now, or when their timers fire."""
    scheduled = [change.message for change in changes if change.kind is TimerKind.EVENT]
    return {message.event_type for message in (*messages, *scheduled) if message is not None}


def _check_id_unchanged(aggregate: AggregateRoot, state: State, events: list[DomainEvent]) -> None:
    """Check that the aggregate's id has not changed since it raised the events."""
    if state.dict.get("id") is None and hasattr(state.class_, "id"):
        return  # expired or computed
    for event in events:
        if not is_identified_by(aggregate, event.aggregate_id):
            raise ForeignEventError(
                aggregate.aggregate_name, id_of(aggregate), event.event_type, event.aggregate_id
            )


def _reserve(eager: IEagerPath, count: int) -> Reservation | None:
    try:
        return eager.reserve(count)
    except Exception:  # the relay publishes unreserved rows, so the commit can proceed
        _logger.exception("eager path failed: %d events left to the relay", count)
        return None
