"""The calls through which a session makes the rows of one transaction follow its objects."""

from collections.abc import Callable, Iterator
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import (
    Mapper,
    Session,
    UOWTransaction,
    attributes,
)
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.session.children import (
    Relationship,
    child_lists,
    loaded_members,
    parent_links,
)
from pragmatic_ddd_sqlalchemy.session.ownership.claims import (
    Claim,
    Decision,
    Link,
    check_listed_once,
)
from pragmatic_ddd_sqlalchemy.session.ownership.deletions import Deletions
from pragmatic_ddd_sqlalchemy.session.ownership.removals import Removals
from pragmatic_ddd_sqlalchemy.session.ownership.repair import Repair
from pragmatic_ddd_sqlalchemy.session.savepoints import FrameStack, ListOfParent, State


@attrs.define(eq=False)
class Ownership:
    """Handles the children and the removed aggregates of one transaction.

    Attributes:
        session: The session.
        stack: The state of its transaction.
        covers_class: Returns whether the rule applies to a class of roots or children.
        deletions: The deletions of the transaction.
        removals: The aggregates that a unit of work has removed.
    """

    session: Session
    stack: FrameStack
    covers_class: Callable[[type], bool]
    deletions: Deletions = attrs.field()
    removals: Removals = attrs.field()
    _is_autoflush: bool = False
    _is_flushing: bool = False
    _claims: dict[Link, Claim] = attrs.field(factory=dict)
    _expunged: dict[State, object] = attrs.field(factory=dict)
    _leaving: dict[Link, State] = attrs.field(factory=dict)
    _repairs: list[Repair] = attrs.field(factory=list)

    @deletions.default
    def _no_deletions(self) -> Deletions:
        return Deletions(self.session, self.stack)

    @removals.default
    def _no_removals(self) -> Removals:
        return Removals(self.session, self.deletions)

    # The calls of the program

    def get(self, load: Callable[[], object]) -> object:
        """Run ``Session.get``. During a flush, a listener may need what is being deleted."""
        return load() if self._is_flushing else self.removals.get(load)

    def note_deleted(self, instance: object) -> None:
        """Record a call of ``Session.delete``."""
        state = instance_state(instance)
        self.deletions.added_again.pop(state, None)
        is_marked = state in self.session._deleted  # noqa: SLF001  # the public name copies it
        if (is_marked or state.deleted) and self._covers_object(state):  # or it is a soft delete
            self.deletions.note_explicit(instance)

    def note_added(self, instance: object) -> None:
        """Record a call of ``Session.add``, which cancels a removal."""
        state = instance_state(instance)
        is_reassigned = state.deleted and any(
            name in state.committed_state
            for link in parent_links(state.mapper)
            for name in link.key_names
        )
        self.removals.cancel(state)
        if is_reassigned or state in self.deletions.explicit:
            self.deletions.added_again[state] = instance

    def note_expunging(self, instance: object) -> None:
        """Record the stored children that leave the session only because their new parent does."""
        state = instance_state(instance)
        if state.pending and self._covers_object(state):
            for child, _, child_state, _ in state.mapper.cascade_iterator("expunge", state):
                if child_state.persistent and parent_links(child_state.mapper):
                    self._expunged[child_state] = child

    # Flushing

    def autoflush(self, autoflush: Callable[[], None]) -> None:
        """Run the session's autoflush."""
        if self._is_flushing:  # a listener runs a query
            return
        if not self.removals.is_query and self.removals.has_waiting_replacement():
            return
        self._is_autoflush = True
        try:
            autoflush()
        finally:
            self._is_autoflush = False
            self.removals.is_query = False

    def flush(self, flush: Callable[[], None]) -> None:
        """Run the session's flush, with the removals and additions that wait for it."""
        if self._is_flushing:
            flush()  # SQLAlchemy rejects this
            return
        self._is_flushing = True
        try:
            self._flush(flush)
        finally:
            self._is_flushing = False

    def _flush(self, flush: Callable[[], None]) -> None:
        keeps_removed = self._is_autoflush and not self.removals.is_query
        self.deletions.may_postpone = self._is_autoflush
        if not self._is_autoflush:
            for child in self.deletions.postponed.values():
                attributes.flag_dirty(child)
        self._find_departed_children()
        postponed_count = len(self.deletions.postponed)
        self._restore_added(flush)
        referenced = (
            [] if keeps_removed else self.removals.delete_unreferenced(self.removals.waiting)
        )
        self._flush_once(flush)
        if referenced or len(self.deletions.postponed) > postponed_count:
            # That flush may have changed or deleted the rows that referred to them.
            self.removals.delete_unreferenced(referenced)
            for child in list(self.deletions.postponed.values())[postponed_count:]:
                attributes.flag_dirty(child)
            self._flush_once(flush)
        self.deletions.deleted_again.clear()

    def repair(self) -> list[object]:
        """Repair the changes that a flush is about to write, and return the moved children."""
        repair = Repair(self.session, self.stack.top, self._claims, self.deletions, self._covers)
        self._repairs.append(repair)
        orphans = [
            child for (state, _), child in self.deletions.postponed.items() if state.modified
        ]
        expunged = list(self._expunged.values())
        self._expunged.clear()
        for child in expunged:
            if instance_state(child).detached:
                Session.add(self.session, child)
        repair.run([*orphans, *expunged])
        return repair.moved

    def prepare_deletions(self, flush: UOWTransaction) -> None:
        """Prepare the deletions of a flush, after everything else in ``before_flush``."""
        self.deletions.prepare_flush(flush, self._covers_object)

    # Ending a transaction or a savepoint

    def decide(self) -> bool:
        """After a flush, leave each child in one list. Return whether that needs another flush.

        In a savepoint, this ignores the lists that only the enclosing transaction has changed.

        Raises:
            UnitOfWorkError: The lists cannot be stored as they are.
        """
        frame = self.stack.top
        if frame.rejection is not None:
            raise frame.rejection
        changed = [(parent, listed) for parent, listed in frame.changed_lists if parent.persistent]
        is_commit = len(self.stack.frames) == 1
        for parent, relationship in self._loaded_lists() if is_commit else changed:
            check_listed_once(parent, relationship)
        if is_commit:
            self.deletions.prepare_commit()
        return Decision(self.session, self._claims).leave_one_parent(changed)

    def roll_back_savepoint(self) -> None:
        """Remove what SQLAlchemy keeps of a savepoint, which expires only modified objects."""
        self.deletions.roll_back_savepoint()
        self.removals.waiting.clear()
        self._leaving.clear()
        self._expunged.clear()
        for state in map(instance_state, self.session.identity_map.values()):
            for link in parent_links(state.mapper):
                state.parents.pop(id(link.relationship), None)

    def _loaded_lists(self) -> Iterator[ListOfParent]:
        """Include the unchanged lists, because a custom list class has no event for ``*=``."""
        for parent in map(instance_state, self.session.identity_map.values()):
            for relationship in filter(self._covers, child_lists(parent.mapper)):
                yield parent, relationship

    def _restore_added(self, flush: Callable[[], None]) -> None:
        added = self.deletions.added_again
        self.deletions.added_again = {}
        keys = [state.key for state in added if state.deleted and state.key is not None]
        if any(key in self.session.identity_map for key in keys):
            self.removals.delete_unreferenced(self.removals.waiting)  # an object has replaced it
            self._flush_once(flush)
        for instance in added.values():
            self.deletions.restore(instance)

    def _flush_once(self, flush: Callable[[], None]) -> None:
        try:
            flush()
        finally:
            self.deletions.orphans.clear()
        repairs = self._repairs
        self._repairs = []
        for link in [link for link in self.deletions.postponed if not link[0].persistent]:
            del self.deletions.postponed[link]
        for repair in repairs:
            for child, relationship in repair.marked:
                child.parents.pop(id(relationship), None)
            self._leaving = repair.leaving or self._leaving

    def _find_departed_children(self) -> None:
        """Find the children that have left their list after a flush has seen them in it.

        ``list.remove`` reports the removal, compares the items, and only then removes one. A
        comparison can load an attribute, and so flush.
        """
        for (child, relationship), parent in list(self._leaving.items()):
            members = loaded_members(parent, relationship)
            if relationship.key not in parent.dict or not child.persistent:
                del self._leaving[child, relationship]
            elif child not in map(instance_state, members):
                del self._leaving[child, relationship]
                self.deletions.postponed[child, relationship] = child.obj()
                attributes.flag_dirty(child.obj())

    def _covers(self, relationship: Relationship) -> bool:
        return self.covers_class(relationship.parent.class_)

    def _covers_object(self, state: State) -> bool:
        is_part = issubclass(state.class_, AggregateRoot) or bool(parent_links(state.mapper))
        return is_part and self.covers_class(state.class_)


def restore_row(_mapper: Mapper[Any], connection: sa.Connection, state: State) -> None:
    """Insert the row of an object that was added again. A listener for ``before_update``."""
    ownership = getattr(getattr(state.session, "outbox_work", None), "ownership", None)
    if ownership is not None:
        ownership.deletions.restore_row(connection, state)
