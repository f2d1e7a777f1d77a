"""The aggregates that a unit of work has removed, and when their rows are deleted.

A query must not find them, but the program may still read them or change what refers to them. So
their deletion waits for a query on their tables, an explicit flush or the commit.
"""

import functools
from collections.abc import Callable, Collection, Iterable
from typing import Any, cast

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Mapper, ORMExecuteState, Session, class_mapper
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.sql import visitors

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.session.children import child_classes
from pragmatic_ddd_sqlalchemy.session.loading import load_whole
from pragmatic_ddd_sqlalchemy.session.ownership.deletions import Deletions
from pragmatic_ddd_sqlalchemy.session.savepoints import State


@attrs.define(eq=False)
class Removals:
    """The removed aggregates of one transaction.

    Attributes:
        session: The session.
        deletions: The deletions of the transaction.
        waiting: The aggregates that the next query deletes, as an ordered set.
        is_query: Whether the running statement must not find them.
    """

    session: Session
    deletions: Deletions
    waiting: dict[State, None] = attrs.field(factory=dict)
    is_query: bool = False
    _undeleted: dict[State, AggregateRoot] = attrs.field(factory=dict)
    _is_getting: bool = False

    def remove(self, root: AggregateRoot) -> None:
        """Remove an aggregate. This runs no SQL, so async code can call it."""
        sa.event.listen(self.session, "do_orm_execute", _note_statement)  # idempotent
        state = instance_state(root)
        self._set_undeleted(state, root)
        self.waiting[state] = None
        self.deletions.added_again.pop(state, None)

    def cancel(self, state: State) -> None:
        """Keep an aggregate whose deletion has not begun."""
        if state in self._undeleted:
            self.waiting.pop(state, None)
            self._set_undeleted(state, None)

    def delay(self, root: AggregateRoot) -> None:
        """Leave the deletion of a removed aggregate to the commit."""
        self.waiting.pop(instance_state(root), None)

    def delete(self, root: AggregateRoot) -> None:
        """Delete a removed aggregate with the next flush, unless it was added again."""
        state = instance_state(root)
        if state in self._undeleted and not state.deleted:
            self.cancel(state)
            with self.session.no_autoflush:  # this loads the children; a replacement must wait
                self.session.delete(root)

    def delete_unreferenced(self, states: Iterable[State]) -> list[State]:
        """Call ``delete`` for some aggregates, but return those that other rows refer to."""
        referenced = []
        for state in list(states):
            self.waiting.pop(state, None)
            root = self._undeleted.get(state)
            if root is not None and state.persistent and self.deletions.would_fail(state):
                referenced.append(state)
            elif root is not None:
                _load_for_reading(self.session, root)
                self.delete(root)
        return referenced

    def is_removed(self, instance: object) -> bool:
        """Return whether the program has removed an aggregate, and has not added it again."""
        state = instance_state(instance)
        if state in self.deletions.added_again or not isinstance(instance, AggregateRoot):
            return False
        return state.deleted or state in self._undeleted or state in self.deletions.explicit

    def get(self, load: Callable[[], object]) -> object:
        """Run ``Session.get``, which omits a removed aggregate without having to delete it."""
        was_getting = self._is_getting
        self._is_getting = True
        try:
            found = load()
        finally:
            self._is_getting = was_getting
        is_removed = found is not None and self.is_removed(found)
        return self._replacement_of(instance_state(found)) if is_removed else found

    def has_waiting_replacement(self) -> bool:
        """Return whether a new aggregate may need the key of one that is not deleted yet."""
        classes = tuple({state.mapper.base_mapper.class_ for state in self.waiting})
        return bool(classes) and any(isinstance(new, classes) for new in self.session.new)

    def note_statement(self, statement: ORMExecuteState) -> None:
        """Record whether the removed aggregates must be deleted before a statement runs."""
        loads_part = statement.is_column_load
        if statement.is_relationship_load:
            mapper = statement.bind_mapper
            loads_roots = mapper is not None and issubclass(mapper.class_, AggregateRoot)
            loads_part = not loads_roots or statement.lazy_loaded_from in self._undeleted
        if loads_part:
            self.is_query = False
        elif self.has_waiting_replacement():
            self.is_query = True
        else:
            mappers = {state.mapper for state in self.waiting}
            self.is_query = not self._is_getting and _may_read(statement, mappers)

    def _replacement_of(self, state: State) -> object:
        for instance in self.session.new:
            mapper = instance_state(instance).mapper
            is_related = mapper.common_parent(state.mapper)
            if is_related and tuple(mapper.primary_key_from_instance(instance)) == state.identity:
                return instance
        return None

    def _set_undeleted(self, state: State, root: AggregateRoot | None) -> None:
        undo = functools.partial(self._assign, state, self._undeleted.get(state))
        self.deletions.stack.top.undo.append(undo)
        self._assign(state, root)

    def _assign(self, state: State, root: AggregateRoot | None) -> None:
        if root is None:
            self._undeleted.pop(state, None)
        else:
            self._undeleted[state] = root


def _note_statement(statement: ORMExecuteState) -> None:
    """The listener outlives the transaction."""
    ownership = cast("Any", statement.session).outbox_work.ownership
    if ownership is not None:
        ownership.removals.note_statement(statement)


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
