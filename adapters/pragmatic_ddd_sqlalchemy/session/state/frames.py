"""What one transaction or savepoint has changed."""

from collections.abc import Callable
from weakref import WeakKeyDictionary

import attrs
from sqlalchemy import Connection
from sqlalchemy.orm import SessionTransaction

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.ports.timers import TimerChange
from pragmatic_ddd_sqlalchemy.session.state.aliases import Identity, ListOfParent, State


@attrs.frozen(eq=False)
class Write:
    """A version-checked write of an aggregate's row.

    Attributes:
        connection: The connection that wrote it.
        version: The new version, or ``None`` if the database generated it and it is not loaded yet.
        event_count: The number of events that the aggregate had raised by then.
        is_new: Whether the row was inserted in the same frame.
    """

    connection: Connection
    version: object
    event_count: int
    is_new: bool = False


@attrs.define(eq=False)
class Frame:
    """The changes made in one transaction or savepoint, excluding open savepoints inside it.

    Attributes:
        transaction: The transaction or savepoint.
        marks: Each aggregate's event count just before its first event in this frame.
        writes: Versioned writes. The keys are weak, because most written aggregates have no events.
        records: Recorded messages and changes to timers that have no aggregate.
        recorded: For each aggregate, the ids of its events from ``record_event``. They share the
            outcome of this frame, whatever happens to the aggregate.
        removals: For each deleted aggregate, the changes that cancel its timers.
        successors: The sagas that were added after a removal. This keeps them in the identity map.
        carried: For each instance passed to ``merge``, how many events were copied from it.
        changed_roots: Unwritten roots whose children have changed, each with its loaded version.
        unloaded_parents: The parents of changed children, if they were not in the session.
        to_check: The changed roots that have invariants.
        reread: The relationships that were set to their stored members for that check.
        changed_lists: The lists of children that flushes have written, each with its parent.
        rejection: Why those lists cannot be committed, if a flush has found a reason.
        removed_versions: For each deleted root's identity, the version of its deletion.
        loaded_versions: For each updated root's identity, its version before this frame's writes.
        undo: What a rollback of this savepoint must call, in reverse order.
    """

    transaction: SessionTransaction
    marks: dict[State, int] = attrs.field(factory=dict)
    writes: "WeakKeyDictionary[State, Write]" = attrs.field(factory=WeakKeyDictionary)
    records: list[OutboxMessage | TimerChange] = attrs.field(factory=list)
    recorded: dict[State, set[str]] = attrs.field(factory=dict)
    removals: dict[State, list[TimerChange]] = attrs.field(factory=dict)
    successors: list[AggregateRoot] = attrs.field(factory=list)
    carried: dict[State, tuple[AggregateRoot, int]] = attrs.field(factory=dict)
    changed_roots: dict[State, tuple[AggregateRoot, object]] = attrs.field(factory=dict)
    unloaded_parents: dict[Identity, None] = attrs.field(factory=dict)  # an ordered set
    to_check: dict[State, AggregateRoot] = attrs.field(factory=dict)
    reread: list[tuple[State, str]] = attrs.field(factory=list)
    changed_lists: dict[ListOfParent, object] = attrs.field(factory=dict)
    rejection: UnitOfWorkError | None = None
    removed_versions: dict[object, object] = attrs.field(factory=dict)
    loaded_versions: dict[Identity, object] = attrs.field(factory=dict)
    undo: list[Callable[[], None]] = attrs.field(factory=list)

    def has_inserted(self, state: State) -> bool:
        """Return whether the aggregate was inserted in this frame."""
        write = self.writes.get(state)
        return write is not None and write.is_new

    def note_write(self, state: State, write: Write) -> None:
        """Record an aggregate's latest write, preserving ``is_new``."""
        is_new = write.is_new or self.has_inserted(state)
        self.writes[state] = write if is_new == write.is_new else attrs.evolve(write, is_new=is_new)

    def absorb(self, released: "Frame") -> None:
        """Merge the frame of a released savepoint into this one."""
        for state, mark in released.marks.items():
            self.marks.setdefault(state, mark)
        for state, write in released.writes.items():
            self.note_write(state, write)
        self.records += released.records
        for state, event_ids in released.recorded.items():
            self.recorded.setdefault(state, set()).update(event_ids)
        self.removals |= released.removals
        self.successors += released.successors
        self.carried |= released.carried
        for state, changed in released.changed_roots.items():
            self.changed_roots.setdefault(state, changed)
        self.unloaded_parents |= released.unloaded_parents
        self.to_check |= released.to_check
        self.reread += released.reread
        self.changed_lists |= released.changed_lists
        self.rejection = self.rejection or released.rejection
        self.removed_versions |= released.removed_versions
        for identity, version in released.loaded_versions.items():
            self.loaded_versions.setdefault(identity, version)
        self.undo += released.undo
