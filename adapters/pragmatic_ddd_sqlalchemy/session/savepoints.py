"""What the open transactions of a session have collected and written: frames on a stack.

    outermost transaction    frame ◀─┐
      └─ savepoint           frame ──┘ released: joins the frame below; rolled back: undone
           └─ savepoint      frame

A frame exists for the outermost transaction and for each savepoint in it. When the outermost
transaction ends the whole stack is gone, so nothing leaks into the next one.

What one transaction or savepoint of a session has collected and written.

A frame knows only what happened in it; the stack of them is the whole transaction.
"""

from collections.abc import Iterator, Sequence
from typing import Any
from weakref import WeakKeyDictionary, ref

import attrs
from sqlalchemy import Connection, RootTransaction, Transaction
from sqlalchemy.orm import InstanceState, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot, DomainEvent, TriggeredEvents
from pragmatic_ddd.domain.aggregate import EventsMark, forget_operations, pull_broken_rules
from pragmatic_ddd.errors import BrokenRuleAggregateError, DomainError
from pragmatic_ddd.ports import OutboxMessage, Reservation, StoredMessage

State = InstanceState[Any]  # of whatever class is mapped


@attrs.frozen(eq=False)
class Write:
    """A write of an aggregate's row under its version check.

    Attributes:
        connection: Where it was written.
        version: What it gave the row; ``None`` while only the database knows.
        event_count: How many events the aggregate had raised by then.
        is_new: Whether its first row was written in the same frame.
    """

    connection: Connection
    version: object
    event_count: int
    is_new: bool = False


@attrs.define(eq=False)
class Debt:
    """What a transaction of a session owes the outbox; known also of a session that is forgotten.

    Attributes:
        is_open: Whether, by the last flush or record, it had written what has unstored events.
        is_settled: Whether it has ended.
        left_in: Transactions of connections that, all the same, hold what it has written, and
            never its events.
    """

    is_open: bool = False
    is_settled: bool = False
    left_in: "Sequence[ref[RootTransaction]]" = ()


@attrs.define(eq=False)
class Pin:
    """An aggregate with events, kept alive: the identity map of a session is weak.

    Attributes:
        aggregate: The aggregate.
        built: Its events so far, deferred ones built, while the transaction is committed.
        left_with: Once it has left the session, how many of its events stay here.
    """

    aggregate: AggregateRoot
    built: list[DomainEvent] = attrs.field(factory=list)
    left_with: int | None = None
    _events: TriggeredEvents = attrs.field(init=False)

    @_events.default
    def _events_of_the_aggregate(self) -> TriggeredEvents:
        return self.aggregate.triggered_events  # the same ones as long as it lives

    @property
    def event_count(self) -> int:
        """How many events this transaction has to store for it."""
        raised = len(self._events)
        return raised if self.left_with is None else min(raised, self.left_with)

    def begin(self) -> None:
        """Begin a commit with the events that are ready, up to the first deferred one."""
        events = self._to_store()
        self.built.clear()
        for event in events:
            if not isinstance(event, DomainEvent):
                break
            self.built.append(event)

    def build(self) -> bool:
        """Build the events that are not built yet; return whether there were any."""
        events = self._to_store()[len(self.built) :]
        for event in events:
            self.built.append(event if isinstance(event, DomainEvent) else event())
        return bool(events)

    def _to_store(self) -> EventsMark:
        events = self._events.mark()
        return events if self.left_with is None else events[: self.left_with]


@attrs.define(eq=False)
class Frame:
    """What happened in one transaction or savepoint, apart from those inside it.

    Attributes:
        transaction: Whose frame it is.
        marks: How many events an aggregate had when it first collected here.
        writes: Versioned writes. Weak: most aggregates that are written raise no events.
        records: Messages without an aggregate.
        carried: How many events of an instance given to ``merge`` its copy has taken over.
    """

    transaction: SessionTransaction
    marks: dict[State, int] = attrs.field(factory=dict)
    writes: "WeakKeyDictionary[State, Write]" = attrs.field(factory=WeakKeyDictionary)
    records: list[OutboxMessage] = attrs.field(factory=list)
    carried: dict[State, tuple[AggregateRoot, int]] = attrs.field(factory=dict)

    def has_inserted(self, state: State) -> bool:
        """Say whether an aggregate is new here."""
        write = self.writes.get(state)
        return write is not None and write.is_new

    def note_write(self, state: State, write: Write) -> None:
        """Note the last write of an aggregate's row; what is new stays so."""
        is_new = write.is_new or self.has_inserted(state)
        self.writes[state] = write if is_new == write.is_new else attrs.evolve(write, is_new=is_new)

    def absorb(self, released: "Frame") -> None:
        """Take over what a released savepoint leaves behind."""
        self.marks = released.marks | self.marks
        for state, write in released.writes.items():
            self.note_write(state, write)
        self.records += released.records
        self.carried |= released.carried


@attrs.define(eq=False)
class FrameStack:
    """One outermost transaction of a session, with the savepoints that are open in it.

    Attributes:
        frames: The outermost first.
        pins: Aggregates that have collected events in it, or noted operations or broken rules.
        unwritten: Those of them whose row it has yet to write under its version check.
        connection: Where its outbox rows go, once that is known.
        checked: Aggregates of which it is known that their rows go there, too.
        commits_begun: For each commit begun with savepoints open, and not ended: frames then.
        is_committed: Whether the innermost transaction has just been committed or released.
        is_touched: Whether the flush that is about to begin will write whatever is unwritten.
        is_inserting: Whether the INSERT of its events has begun and was not rejected.
        is_sealed: Whether its events have been written to the outbox.
        refusal: Why it can only be rolled back: its aggregates have noted broken rules.
        stored: The rows written to the outbox.
        reservation: What the eager path has reserved for them.
        is_joined: Whether somebody else commits: the session is bound to a connection.
        shares: Transactions of connections, and what of each ends when this is rolled back.
        debt: What it owes the outbox, should its session be forgotten.
    """

    frames: list[Frame] = attrs.field(factory=list)
    pins: dict[State, Pin] = attrs.field(factory=dict)
    unwritten: dict[State, Pin] = attrs.field(factory=dict)
    connection: Connection | None = None
    checked: set[State] = attrs.field(factory=set)
    commits_begun: list[int] = attrs.field(factory=list)
    is_committed: bool = False
    is_touched: bool = False
    is_inserting: bool = False
    is_sealed: bool = False
    refusal: DomainError | None = None
    stored: list[StoredMessage] = attrs.field(factory=list)
    reservation: Reservation | None = None
    is_joined: bool = False
    shares: dict[RootTransaction, Transaction] = attrs.field(factory=dict)
    debt: Debt = attrs.field(factory=Debt)

    @property
    def is_unstored(self) -> bool:
        """Whether there are events of what it has written, and no outbox rows yet."""
        if self.is_sealed:
            return False
        for frame in self.frames:
            if frame.records:
                return True
        return any(self.write_of(state) for state, _ in self.pins_with_events())

    @property
    def top(self) -> Frame:
        """The frame of the innermost open transaction."""
        return self.frames[-1]

    def push(self, transaction: SessionTransaction) -> None:
        """Open a frame."""
        self.frames.append(Frame(transaction))

    def pop(self) -> None:
        """End the innermost savepoint: into the frame below when it was released, else undone."""
        frame = self.frames.pop()
        if self.is_committed:
            self.top.absorb(frame)
        else:
            self._undo(frame)
            self.commits_begun = [n for n in self.commits_begun if n <= len(self.frames)]
        self.is_committed = False

    def pin(self, aggregate: AggregateRoot, *, mark: int) -> None:
        """Keep an aggregate until the transaction ends; ``mark``: how many events to go back to."""
        state = instance_state(aggregate)
        pin = self.pins.get(state)
        if pin is None:
            pin = self.pins[state] = Pin(aggregate)
        pin.left_with = None
        self.frames[-1].marks.setdefault(state, mark)
        if self.write_of(state) is None:
            self.unwritten[state] = pin

    def unpin(self, state: State) -> None:
        """Let an aggregate go, with its events."""
        self.pins.pop(state, None)
        self.unwritten.pop(state, None)
        for frame in self.frames:
            frame.marks.pop(state, None)

    def leave(self, state: State, *, is_changed: bool) -> None:
        """Note that an aggregate leaves the session: what was not written goes with it."""
        pin = self.pins.get(state)
        write = self.write_of(state)
        if pin is None:
            return
        if write is None:
            self.unpin(state)
        else:
            raised = len(pin.aggregate.triggered_events)
            pin.left_with = write.event_count if is_changed else raised

    def discard(self, state: State) -> None:
        """Note that changes of an aggregate are given up: its events since the last write go."""
        pin, write = self.pins.get(state), self.write_of(state)
        if pin is not None:
            pin.aggregate.triggered_events.cut_back(0 if write is None else write.event_count)

    def note_debt(self) -> None:
        """Note what it owes by now."""
        self.debt.is_open = self.is_unstored

    def note_write(self, state: State, write: Write) -> None:
        """Note that an aggregate's row has been written under its version check."""
        self.unwritten.pop(state, None)
        if write.connection is not self.connection:
            self.checked.discard(state)
        self.frames[-1].note_write(state, write)

    def write_of(self, state: State) -> Write | None:
        """Return the last versioned write of an aggregate in this transaction."""
        for frame in reversed(self.frames):
            write = frame.writes.get(state)
            if write is not None:
                return write
        return None

    def has_inserted(self, state: State) -> bool:
        """Say whether an aggregate is new in this transaction."""
        return any(frame.has_inserted(state) for frame in self.frames)

    def carried_from(self, given: AggregateRoot) -> int:
        """Return how many events of an instance its merged copy has taken over."""
        state = instance_state(given)
        counts = [frame.carried[state][1] for frame in self.frames if state in frame.carried]
        # Expunged after a flush, it has left events here that are stored as its own.
        pin = self.pins.get(state)
        return max(counts, default=0 if pin is None or pin.left_with is None else pin.left_with)

    def pins_with_events(self) -> Iterator[tuple[State, Pin]]:
        """Iterate over the aggregates whose events this transaction has to store."""
        for state, pin in list(self.pins.items()):
            is_saved = state.key is not None or self.write_of(state) is not None
            if is_saved and pin.event_count:
                yield state, pin

    def note_commit(self) -> None:
        """Note a commit or release; after the outermost one, aggregates forget what is stored."""
        self.is_committed = True
        if len(self.frames) == 1:
            self._forget_stored_events()
        elif self.commits_begun:
            self.commits_begun.pop()

    def begin_commit(self) -> None:
        """Note that, with a savepoint open, it or a transaction around it begins to commit."""
        self.commits_begun.append(len(self.frames))

    def take_up_commit(self) -> bool:
        """Say whether the outermost commit has released the last savepoint; true once."""
        if len(self.frames) > 1 or not self.commits_begun:
            return False
        self.commits_begun.clear()
        return True

    def refuse_broken(self) -> None:
        """Refuse to commit what has noted broken rules, now and until it is rolled back.

        Raises:
            BrokenRuleAggregateError: Its aggregates have, and forget them: who is refused may
                mend it and come again.
        """
        noted = [one for pin in self.pins.values() for one in pull_broken_rules(pin.aggregate)]
        if noted:
            self.refusal = BrokenRuleAggregateError([one.error() for one in noted])
        if self.refusal is not None:
            raise self.refusal

    def drop_events(self) -> None:
        """Undo everything: loaded aggregates lose their events, new ones keep them."""
        for state, pin in self.pins.items():
            if not self.top.has_inserted(state):
                pull_broken_rules(pin.aggregate)
                _drop_first(pin.aggregate, pin.event_count)
                forget_operations(pin.aggregate)

    def _forget_stored_events(self) -> None:
        for pin in self.pins.values():
            _drop_first(pin.aggregate, len(pin.built))
            forget_operations(pin.aggregate)
        for given, count in self.top.carried.values():
            _drop_first(given, count)

    def _undo(self, frame: Frame) -> None:
        for state, mark in frame.marks.items():
            # Without a key it is new and was never flushed: an outer savepoint ends this one.
            if state.key is not None and not frame.has_inserted(state):
                self.pins[state].aggregate.triggered_events.cut_back(mark)
            if not any(state in below.marks for below in self.frames):
                self.unpin(state)
        for state in frame.writes:
            self._miss_write(state)

    def _miss_write(self, state: State) -> None:
        """Have an aggregate written again whose write is undone, if it is still here."""
        pin = self.pins.get(state)
        if pin is None or self.write_of(state) is not None:
            return
        if pin.left_with is None:
            self.unwritten[state] = pin
        else:
            self.unpin(state)


def _drop_first(aggregate: AggregateRoot, count: int) -> None:
    """Remove an aggregate's first ``count`` events."""
    aggregate.triggered_events.drop_first(count)
