"""Tracking of the aggregates in a session that raise events."""

import contextlib
import functools
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Protocol, cast
from weakref import WeakKeyDictionary

import attrs
from sqlalchemy import Connection, Engine, Table
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction, class_mapper, object_session
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.application.untracked_aggregates import UntrackedAggregates
from pragmatic_ddd.domain import AggregateRoot, DomainEvent, Saga
from pragmatic_ddd.domain.invariants import check_declarations, invariants_of
from pragmatic_ddd.domain.pending import (
    add_pending,
    has_collected,
    note_tracked,
    note_untracked,
    observe_collection,
    withheld_events,
)
from pragmatic_ddd.domain.triggered_events import PendingItem
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd.ports import OutboxMessage, StoredMessage
from pragmatic_ddd.ports.timers import TimerChange
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.session.in_place.mutations import (
    MutationTracker,
)
from pragmatic_ddd_sqlalchemy.session.in_place.snapshots import may_have_changed_in_place
from pragmatic_ddd_sqlalchemy.session.lost_events import unstored
from pragmatic_ddd_sqlalchemy.session.lost_events.unattached_sessions import note_collection
from pragmatic_ddd_sqlalchemy.session.ownership.transaction import Ownership
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.frames import Write
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.state.unmapped import UnmappedAggregate, UnmappedAggregates
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    child_lists,
    has_children,
    is_under_invariants,
    takes_part_in_lists,
)
from pragmatic_ddd_sqlalchemy.session.tracking.aggregates import describe, has_events, has_hook
from pragmatic_ddd_sqlalchemy.session.tracking.zope_transactions import join_zope_transaction


class IWriter(Protocol):
    """The methods of ``OutboxWriter``, which depends on this module."""

    def before_flush(self, session: Session, stack: FrameStack) -> None: ...
    def write(self, session: Session, stack: FrameStack) -> None: ...
    def note_removal(self, stack: FrameStack, aggregate: AggregateRoot) -> None: ...
    def note_start(self, connection: Connection, saga: Saga) -> None: ...
    def finish(self, stack: FrameStack) -> None: ...


@attrs.frozen
class Attachment:
    """An outbox, its table, and the writer that stores its sessions' events."""

    outbox: object
    table: Table
    writer: IWriter


@attrs.define(eq=False)
class SessionWork:
    """The outbox state of one session.

    Attributes:
        attachment: The outbox of the open transaction. Attaching another does not change it.
        stack: The open transaction, if any.
        waiting: Aggregates that collected events while no transaction could begin, for example in
            an in-process handler right after a commit. The next transaction stores their events.
        waiting_records: Like ``waiting``, for messages without an aggregate.
        versions_before: The original versions of inserted aggregates.
        versions_to_update: The previous versions of aggregates that are being updated.
        has_hooks: Whether the session has seen an aggregate with a data-sync hook.
        has_invariants: Whether it has seen a root with invariants, or a child of one.
        synced: Aggregates whose hook has already been called for their next write.
        hook_events: The events that hooks have raised in the open transaction.
        held: While roots are locked, the aggregates that can have children. The identity map is
            weak, and a reloaded root would not have the version that was read.
        has_unit: Whether a unit of work is using the session.
        has_handler: Whether the session belongs to a handler.
        mutations: Finds the values that are changed in place.
        ownership: Makes the open transaction's rows follow the lists. It is created on first use.
        has_lists: Whether the session has seen a child, or a root with a list of children.
        has_earlier_changes: Whether an object has entered the session with unstored changes.
        examined: The objects that need no such check, because the transaction has had them.
        deferred: Callbacks held until SQLAlchemy has finished a commit. With ``None``, callbacks
            run immediately.
        untracked: Finds the aggregates that the session's unit of work never learns of.
        started: The saga that a starting event has created, whose instance is recorded already.
        committed: The outbox rows of the latest commit, or ``None`` before the first.
        may_have_unstored: Whether anything was raised since ``dismiss_unstored``.
        late_names: What the open transaction has taken over from ``after_commit`` listeners.
        zope_transaction: The transaction of zope.sqlalchemy that will look for events to commit.
    """

    attachment: Attachment
    stack: FrameStack | None = None
    waiting: dict[State, AggregateRoot] = attrs.field(factory=dict)
    waiting_records: list[OutboxMessage | TimerChange] = attrs.field(factory=list)
    versions_before: "WeakKeyDictionary[State, object] | None" = None  # created lazily
    versions_to_update: dict[State, object] = attrs.field(factory=dict)
    has_hooks: bool = False
    has_invariants: bool = False
    synced: set[State] = attrs.field(factory=set)
    hook_events: dict[State, list[object]] = attrs.field(factory=dict)
    held: dict[State, AggregateRoot] | None = None
    has_unit: bool = False
    has_handler: bool = False
    mutations: MutationTracker = attrs.field(factory=MutationTracker)
    ownership: Ownership | None = None
    has_lists: bool = False
    has_earlier_changes: bool = False
    examined: set[State] = attrs.field(factory=set)
    deferred: list[Callable[[], None]] | None = None
    untracked: UntrackedAggregates | None = None
    started: Saga | None = None
    committed: Sequence[StoredMessage] | None = None
    may_have_unstored: bool = False
    late_names: Sequence[str] = ()
    zope_transaction: object = None
    _is_watching_detachment: bool = False

    def adopt(self, session: Session) -> None:
        """Observe the aggregates that were in the session before it had an outbox."""
        classes: set[type] = {type(instance) for instance in session}
        for cls in classes:
            self._note_class(session, cls)
        for one in list(session):
            if isinstance(one, AggregateRoot):
                observe_collection(one, _collecting)
                self.has_hooks |= has_hook(one)
                if has_collected(one):
                    self.waiting[instance_state(one)] = one
                    self._expect_commit(session)

    def begin(self, session: "TrackedSession", transaction: SessionTransaction) -> None:
        """Open a frame for an outermost transaction or a savepoint."""
        if transaction.parent is None:
            self.attachment = session.outbox_attachment
            if self.untracked is not None:
                self.untracked.follow()
            if self.waiting or self.waiting_records:
                self.late_names = unstored.late_names(session)
            self.stack = FrameStack()
            self.stack.push(transaction)
            if self.mutations.is_active:
                self.mutations.hold_again()
            for aggregate in self.waiting.values():
                self.stack.pin(aggregate, mark=0)
                self.mutations.note_event(aggregate)
            self.stack.top.records += self.waiting_records
            self.waiting.clear()
            self.waiting_records.clear()
        elif transaction.nested and self.stack is not None:
            self.stack.push(transaction)

    def end(self, transaction: SessionTransaction) -> FrameStack | None:
        """Close a frame. Return the stack if the outermost transaction has ended."""
        stack = self.stack
        if stack is None or stack.frames[-1].transaction is not transaction:
            return None
        if len(stack.frames) > 1:
            stack.pop()
            return None
        if stack.is_committed:
            self.committed = stack.stored
        elif self.late_names and not stack.is_sealed:  # a failed COMMIT may have stored them
            unstored.report_late(self.late_names)
        self.late_names = ()
        self.stack = None
        self.ownership = None
        if self.examined:
            self.examined.clear()
        self.versions_before = None
        self.versions_to_update.clear()
        self.synced.clear()
        self.hook_events.clear()
        if self.mutations.is_active:
            self.mutations.end_transaction()
        return stack

    def lock_roots(self, session: Session) -> None:
        """Protect the session's aggregates while a unit of work uses it."""
        self.has_unit = True
        self._watch_detachment(session)  # ``examined`` covers objects of every class
        self._protect(session)

    def give_to_handler(self, session: Session) -> None:
        """Protect the session's aggregates, whether or not a unit of work uses it."""
        self.has_handler = True
        self._protect(session)

    def covers(self, cls: type) -> bool:
        """Return whether the rule for commits applies to a class of roots or children."""
        return self.held is not None or is_under_invariants(cls)

    def ownership_for(self, session: Session) -> Ownership | None:
        """Return the ``ownership`` of the open transaction, if the rule applies to any class."""
        is_needed = self.held is not None or self.has_invariants
        if self.ownership is None and self.stack is not None and is_needed:
            self.ownership = Ownership(session, self.stack, self.covers)
        return self.ownership

    def note_unloading(self) -> None:
        """Record that a stored object was expired or expunged."""
        if self.ownership is not None:
            self.ownership.note_unloading()

    def note_attached(self, instance: object) -> None:
        """Record whether an object brings changes from before this transaction."""
        state = instance_state(instance)
        if state.key is not None and state not in self.examined:
            self.has_earlier_changes |= (
                has_events(instance)
                or any(state.attrs[name].history.has_changes() for name in state.committed_state)
                # The history of a list omits a repeated or copied child.
                or any(listed.key in state.committed_state for listed in child_lists(state.mapper))
                or may_have_changed_in_place(state)
            )

    def stop_locking_roots(self) -> None:
        """Undo ``lock_roots`` when the unit of work ends."""
        self.has_unit = False
        if not self.has_handler:
            self.held = None

    def defer_callbacks(self) -> None:
        """Defer the end-of-transaction callbacks.

        A sender thread that is woken while this thread still holds the GIL has to wake up twice.
        """
        self.deferred = []

    def run_deferred(self) -> Sequence[Callable[[], None]]:
        """Run the deferred callbacks and return them.

        They keep the transaction's objects alive, so the caller decides when those are freed.
        """
        deferred, self.deferred = self.deferred or (), None
        for callback in deferred:
            callback()
        return deferred

    def when_ended(self, callback: Callable[[], None]) -> None:
        """Run an end-of-transaction callback, or queue it if callbacks are deferred."""
        if self.deferred is None:
            callback()
        else:
            self.deferred.append(callback)

    def enter(self, session: Session, instance: object) -> None:
        """Track an object that was loaded or added. An aggregate may already have events."""
        self._note_class(session, type(instance))
        if self.mutations.classes:
            self.mutations.enter(session, instance)
        if isinstance(instance, AggregateRoot):
            observe_collection(instance, _collecting)
            self.has_hooks |= has_hook(instance)
            self._hold(instance)
            if has_collected(instance):
                unstored.stop_watching(instance)
                note_tracked(instance)
                self.pin(session, instance, mark=0)

    def pin(self, session: Session, aggregate: AggregateRoot, *, mark: int) -> None:
        """Keep an aggregate that has events, or is about to collect one."""
        stack = self._open_stack(session)
        if stack is None:
            self.waiting.setdefault(instance_state(aggregate), aggregate)
        else:
            stack.pin(aggregate, mark=mark)
            self.mutations.note_event(aggregate)

    def track_unmapped(self, session: Session, aggregate: AggregateRoot) -> UnmappedAggregate:
        """Have the open transaction store the events of an aggregate that is not mapped."""
        if isinstance(aggregate, Saga):
            raise TypeError(f"saga {type(aggregate).__qualname__} is not mapped")
        stack = self._open_stack(session)
        if stack is None:
            raise UnitOfWorkError(
                f"cannot add {describe(aggregate)} outside a transaction: call session.begin()"
            )
        if stack.unmapped is None:
            stack.unmapped = UnmappedAggregates()
        stack.status.has_unstored |= bool(aggregate.triggered_events)
        return stack.unmapped.track(aggregate)

    def leave(self, aggregate: AggregateRoot) -> None:
        """Record that an aggregate was expunged, or that the session is closing."""
        state = instance_state(aggregate)
        self.waiting.pop(state, None)
        if self.held:
            self.held.pop(state, None)
        if self.stack is not None:
            is_changed = _is_changed(state, cascade="expunge")
            self.stack.leave(state, is_changed=is_changed)
            # Expunging a change discards it on purpose. An event alone looks as if it was flushed.
            is_dropped = not is_changed and self.stack.write_of(state) is None
            if is_dropped and self.may_have_unstored and has_collected(aggregate):
                unstored.watch_detached(aggregate)

    def discard(self, aggregate: AggregateRoot, names: Iterable[str] | None) -> None:
        """Drop the events of changes that an expire or refresh is about to discard."""
        state = instance_state(aggregate)
        is_discarding = (
            _is_changed(state, cascade="refresh-expire")
            if names is None
            else any(name in state.committed_state for name in names)
        )
        if is_discarding and self.stack is not None:
            self.stack.discard(state)

    def overwritten(self, aggregate: AggregateRoot, names: Collection[str] | None) -> None:
        """Drop the events of changes that a query has just overwritten.

        ``populate_existing`` does this if no flush precedes it. Children keep their changes.
        """
        state = instance_state(aggregate)
        is_overwritten = (
            state.modified
            if names is None
            else any(name in state.committed_state for name in names)
        )
        if is_overwritten and self.stack is not None:
            self.stack.discard(state)

    def become_new(self, aggregate: AggregateRoot) -> None:
        """Stop tracking an aggregate that has become transient. It keeps its collected events."""
        state = instance_state(aggregate)
        self.waiting.pop(state, None)
        if self.stack is not None:
            self.stack.release(state)

    def note_version_before(self, state: State, version: object) -> None:
        """Remember an aggregate's version before its first INSERT."""
        if self.versions_before is None:
            self.versions_before = WeakKeyDictionary()
        self.versions_before.setdefault(state, version)

    def written(self, state: State, write: Write) -> None:
        """Record a versioned write by the flush."""
        if self.stack is not None:
            self.stack.note_write(state, write)

    def record(self, session: Session, message: OutboxMessage | TimerChange) -> None:
        """Queue a message without an aggregate for the next commit."""
        stack = self._open_stack(session)
        records = self.waiting_records if stack is None else stack.top.records
        records.append(message)
        if stack is not None:
            stack.update_status()

    def carry(self, session: Session, given: AggregateRoot, merged: AggregateRoot) -> None:
        """Copy the events of an instance passed to ``merge`` to the merged instance.

        The original keeps them until they are stored, because the merge may have to be repeated.
        """
        stack = self._open_stack(session)
        unstored.stop_watching(given)
        note_tracked(given)
        ready = given.triggered_events.mark()  # none is deferred
        carried = 0 if stack is None else stack.carried_from(given)
        if instance_state(merged).key is None and not merged.triggered_events:
            # No row exists, so the transaction that flushed the original was rolled back.
            for event in withheld_events(given):
                _copy_to(merged, event)
        for event in ready[carried:]:
            _copy_to(merged, event)
        if stack is not None and len(ready) > carried:
            stack.top.carried[instance_state(given)] = given, len(ready)

    def dismiss_unstored(self) -> None:
        """Do not report what was raised so far: it is stored, reported or discarded on purpose."""
        self.may_have_unstored = False

    def _note_class(self, session: Session, cls: type) -> None:
        self.has_lists |= takes_part_in_lists(cls)
        if self.has_lists or issubclass(cls, AggregateRoot):
            self._watch_detachment(session)
        if is_under_invariants(cls):  # even a plain session protects its instances
            _check_can_enforce(cls)
            self.has_invariants = True
            self.mutations.track_classes(session, [cls])  # what is checked must also be stored

    def _watch_detachment(self, session: Session) -> None:
        if not self._is_watching_detachment:
            add_listener(session, "persistent_to_detached", note_detached)
            self._is_watching_detachment = True

    def _expect_commit(self, session: Session) -> None:
        if not self.may_have_unstored:
            self.may_have_unstored = True
            unstored.watch_until_exit(cast("TrackedSession", session))

    def _protect(self, session: Session) -> None:
        """Store changes made in place, and advance each root whose children change."""
        if self.held is not None:
            return
        self.held = {}
        self.mutations.track_classes(session, [object])
        self.mutations.hold_again()
        for instance in session:
            if isinstance(instance, AggregateRoot):
                self._hold(instance)

    def _hold(self, aggregate: AggregateRoot) -> None:
        if self.held is not None and has_children((state := instance_state(aggregate)).mapper):
            self.held[state] = aggregate

    def _open_stack(self, session: Session) -> FrameStack | None:
        if self.stack is None and session.autobegin:
            # Begin as an attribute change would, unless SQLAlchemy forbids it in this state.
            with contextlib.suppress(InvalidRequestError):
                session.begin()
        self._expect_commit(session)
        join_zope_transaction(session, self)
        stack = self.stack
        if stack is None or (stack.is_committed and len(stack.frames) == 1):
            return None
        if stack.is_sealed:
            raise UnitOfWorkError(
                "cannot raise an event after the transaction's events were written to the "
                "outbox: register your before_commit listener on the sessionmaker, with "
                "insert=True or before the outbox is attached"
            )
        return stack


class TrackedSession(Session):
    """The attributes of ``OutboxSession``, without its overrides.

    Attributes:
        outbox_attachment: The outbox, set on the class or on the instance.
        outbox_engine: The engine from which it has that outbox, unless its class decides that.
    """

    outbox_attachment: Attachment
    outbox_engine: Engine | None = None

    @functools.cached_property
    def outbox_work(self) -> SessionWork:
        """The outbox state of this session."""
        return SessionWork(self.outbox_attachment)


def note_detached(session: TrackedSession, instance: object) -> None:
    """Stop tracking a stored object that has left its session."""
    work = session.outbox_work
    work.note_unloading()
    if work.has_unit and work.stack is not None:
        work.examined.add(instance_state(instance))
    if work.mutations.is_active:
        work.mutations.leave(instance)
    if isinstance(instance, AggregateRoot):
        work.leave(instance)


def _collecting(aggregate: AggregateRoot) -> None:
    """Pin an aggregate just before it collects an event."""
    session = object_session(aggregate)
    if session is None:
        note_untracked(aggregate)
    work = getattr(session, "outbox_work", None)
    if session is not None and isinstance(work, SessionWork):
        work.pin(session, aggregate, mark=len(aggregate.triggered_events))
    elif instance_state(aggregate).detached:
        unstored.watch_detached(aggregate)
    else:
        note_collection(aggregate)


@functools.lru_cache(maxsize=1000)
def _check_can_enforce(cls: type) -> None:
    check_declarations(cls)  # a mapped child need not be an Entity, which checks itself
    if (names := invariants_of(cls)) and class_mapper(cls).version_id_col is None:
        raise TypeError(
            f"{cls.__name__} is mapped without a version, so concurrent transactions could break "
            f"its invariants ({', '.join(names)}): add Versioned to it, or set version_id_col"
        )


def _is_changed(state: State, *, cascade: str) -> bool:
    """Return whether an aggregate or one of its children has unflushed changes."""
    if state.modified:
        return True
    return any(part.modified for _, _, part, _ in state.mapper.cascade_iterator(cascade, state))


def _copy_to(aggregate: AggregateRoot, item: PendingItem) -> None:
    if isinstance(item, DomainEvent):
        aggregate.collect_event(item)
    else:
        add_pending(aggregate, item)
