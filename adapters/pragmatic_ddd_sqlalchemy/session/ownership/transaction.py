"""The calls through which a session makes the rows of one transaction follow its objects."""

import functools
from collections.abc import Callable, Collection, Iterator
from typing import Any, cast

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import (
    Mapper,
    ORMExecuteState,
    Session,
    UOWTransaction,
    attributes,
    class_mapper,
)
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.sql import visitors

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.session.children import (
    Relationship,
    child_classes,
    child_lists,
    loaded_members,
    parent_links,
)
from pragmatic_ddd_sqlalchemy.session.loading import load_whole
from pragmatic_ddd_sqlalchemy.session.ownership.claims import (
    Claim,
    Decision,
    Link,
    check_listed_once,
)
from pragmatic_ddd_sqlalchemy.session.ownership.deletions import Deletions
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
    """

    session: Session
    stack: FrameStack
    covers_class: Callable[[type], bool]
    deletions: Deletions = attrs.field()
    _is_autoflush: bool = False
    _is_flushing: bool = False
    _is_getting: bool = False
    _is_querying: bool = False
    _claims: dict[Link, Claim] = attrs.field(factory=dict)
    _removed: dict[State, AggregateRoot] = attrs.field(factory=dict)
    _to_delete: dict[State, None] = attrs.field(factory=dict)  # an ordered set
    _added_again: dict[State, object] = attrs.field(factory=dict)
    _expunged: dict[State, object] = attrs.field(factory=dict)
    _leaving: dict[Link, State] = attrs.field(factory=dict)
    _repairs: list[Repair] = attrs.field(factory=list)

    @deletions.default
    def _no_deletions(self) -> Deletions:
        return Deletions(self.session, self.stack)

    # Removing and adding

    def remove(self, root: AggregateRoot) -> None:
        """Delete an aggregate before the next query. It runs no SQL, so async code can call it."""
        if not sa.event.contains(self.session, "do_orm_execute", _note_statement):
            sa.event.listen(self.session, "do_orm_execute", _note_statement)
        state = instance_state(root)
        self._set_removed(state, root)
        self._to_delete[state] = None
        self._added_again.pop(state, None)

    def delay_removal(self, root: AggregateRoot) -> None:
        """Leave the deletion of a removed aggregate to ``finish_removal``."""
        self._to_delete.pop(instance_state(root), None)

    def finish_removal(self, root: AggregateRoot) -> None:
        """Delete a removed aggregate with the next flush, unless it was added again."""
        state = instance_state(root)
        self._to_delete.pop(state, None)
        if state in self._removed and not state.deleted:
            self._set_removed(state, None)
            with self.session.no_autoflush:  # this loads the children; a replacement must wait
                self.session.delete(root)

    def is_removed(self, instance: object) -> bool:
        """Return whether the program has removed an aggregate, and has not added it again."""
        state = instance_state(instance)
        if state in self._added_again or not isinstance(instance, AggregateRoot):
            return False
        return state.deleted or state in self._removed or state in self.deletions.explicit

    def get(self, load: Callable[[], object]) -> object:
        """Run ``Session.get``, which finds no removed aggregate without having to delete it."""
        if self._is_flushing:  # a listener may need what is being deleted
            return load()
        was_getting = self._is_getting
        self._is_getting = True
        try:
            found = load()
        finally:
            self._is_getting = was_getting
        is_removed = found is not None and self.is_removed(found)
        return self._replacement_of(instance_state(found)) if is_removed else found

    def _replacement_of(self, state: State) -> object:
        for instance in self.session.new:
            mapper = instance_state(instance).mapper
            is_related = mapper.common_parent(state.mapper)
            if is_related and tuple(mapper.primary_key_from_instance(instance)) == state.identity:
                return instance
        return None

    def note_deleted(self, instance: object) -> None:
        """Record a call of ``Session.delete``."""
        state = instance_state(instance)
        self._added_again.pop(state, None)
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
        if state in self._removed:
            self._set_removed(state, None)
        if is_reassigned or state in self.deletions.explicit:
            self._added_again[state] = instance

    def note_expunging(self, instance: object) -> None:
        """Record the stored children that leave the session only because their new parent does."""
        state = instance_state(instance)
        if state.pending and self._covers_object(state):
            for child, _, child_state, _ in state.mapper.cascade_iterator("expunge", state):
                if child_state.persistent and parent_links(child_state.mapper):
                    self._expunged[child_state] = child

    # Flushing

    def note_statement(self, statement: ORMExecuteState) -> None:
        """Record whether the removed aggregates must be deleted before a statement runs.

        They are kept as long as possible, because the program may still read them.
        """
        is_own_load = statement.is_column_load
        if statement.is_relationship_load:
            mapper = statement.bind_mapper
            loads_roots = mapper is not None and issubclass(mapper.class_, AggregateRoot)
            is_own_load = not loads_roots or statement.lazy_loaded_from in self._removed
        if is_own_load or self._is_flushing:
            self._is_querying = False
        elif self._has_waiting_replacement():
            self._is_querying = True
        else:
            mappers = {state.mapper for state in self._to_delete}
            self._is_querying = not self._is_getting and _may_read(statement, mappers)

    def autoflush(self, autoflush: Callable[[], None]) -> None:
        """Run the session's autoflush."""
        if self._is_flushing:  # a listener runs a query
            return
        if not self._is_querying and self._has_waiting_replacement():
            return
        self._is_autoflush = True
        try:
            autoflush()
        finally:
            self._is_autoflush = False
            self._is_querying = False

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
        keeps_removed = self._is_autoflush and not self._is_querying
        self.deletions.may_postpone = self._is_autoflush
        if not self._is_autoflush:
            for child in self.deletions.postponed.values():
                attributes.flag_dirty(child)
        self._find_departed_children()
        postponed_count = len(self.deletions.postponed)
        self._restore_added(flush)
        referenced = [] if keeps_removed else self._delete_removed(list(self._to_delete))
        self._flush_once(flush)
        if referenced or len(self.deletions.postponed) > postponed_count:
            # That flush may have changed or deleted the rows that referred to them.
            self._delete_removed(referenced)
            for child in list(self.deletions.postponed.values())[postponed_count:]:
                attributes.flag_dirty(child)
            self._flush_once(flush)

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
        self._added_again.clear()
        self._to_delete.clear()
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

    def _set_removed(self, state: State, root: AggregateRoot | None) -> None:
        restore = functools.partial(_assign, self._removed, state, self._removed.get(state))
        self.stack.top.undo.append(restore)
        _assign(self._removed, state, root)

    def _has_waiting_replacement(self) -> bool:
        """Return whether a new aggregate may need the key of one that is not deleted yet."""
        classes = tuple({state.mapper.base_mapper.class_ for state in self._to_delete})
        return bool(classes) and any(isinstance(new, classes) for new in self.session.new)

    def _restore_added(self, flush: Callable[[], None]) -> None:
        added = self._added_again
        self._added_again = {}
        keys = [state.key for state in added if state.deleted and state.key is not None]
        if any(key in self.session.identity_map for key in keys):
            self._delete_removed(list(self._to_delete))  # an object has replaced it
            self._flush_once(flush)
        for instance in added.values():
            self.deletions.restore(instance)

    def _delete_removed(self, states: list[State]) -> list[State]:
        """Mark removed aggregates as deleted, and return those that other rows still refer to.

        Their deletion waits for the commit, because the program may change these rows first.
        """
        referenced = []
        self._to_delete.clear()
        for state in filter(self._removed.__contains__, states):
            if state.persistent and self.deletions.would_fail(state):
                referenced.append(state)
            else:
                _load_for_reading(self.session, self._removed[state])
                self.finish_removal(self._removed[state])
        return referenced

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
    if ownership := _ownership_of(state.session):
        ownership.deletions.restore_row(connection, state)


def _note_statement(statement: ORMExecuteState) -> None:
    if ownership := _ownership_of(statement.session):
        ownership.note_statement(statement)


def _may_read(statement: ORMExecuteState, roots: Collection[Mapper[Any]]) -> bool:
    """Return whether a statement is a query on a table of these roots or of their children."""
    clause = statement.statement
    if not roots or statement.is_insert or statement.is_update or statement.is_delete:
        return False
    if isinstance(clause, sa.TextClause):
        return not clause.text.lstrip().upper().startswith(("INSERT", "UPDATE", "DELETE"))
    mappers = [*roots, *(class_mapper(cls) for root in roots for cls in child_classes(root))]
    names = {table.description for mapper in mappers for table in mapper.tables}
    return any(
        isinstance(part, sa.TextClause)
        or getattr(getattr(part, "table", part), "description", None) in names
        for part in visitors.iterate(cast("sa.ClauseElement", clause))
    )


def _load_for_reading(session: Session, root: AggregateRoot) -> None:
    """Load what the program could no longer read once a query has deleted the rows."""
    state = instance_state(root)
    if state.persistent:
        load_whole(session, root)
        if names := state.unloaded.intersection(state.mapper.column_attrs.keys()):
            session.refresh(root, names)


def _ownership_of(session: Session | None) -> Ownership | None:
    return getattr(getattr(session, "outbox_work", None), "ownership", None)


def _assign(roots: dict[State, AggregateRoot], state: State, root: AggregateRoot | None) -> None:
    if root is None:
        roots.pop(state, None)
    else:
        roots[state] = root
