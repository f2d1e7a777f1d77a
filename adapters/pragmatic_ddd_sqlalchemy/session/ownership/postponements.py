"""The orphans whose rows an autoflush leaves in place, because the program may still move them.

An orphan is postponed for one of two reasons:

- The database *requires* it: another row refers to it. It waits for an explicit flush, or for a
  query that would find it after that reference is gone.
- The query only loads another possible parent, so it cannot find the orphan. SQLAlchemy would have
  deleted it, so this is a *deferred delete*: it precedes every other query, and every write that
  may need the orphan's unique key or read its row.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, cast

import attrs
from sqlalchemy import ClauseElement
from sqlalchemy.orm import Mapper, ORMExecuteState, Session, attributes
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd_sqlalchemy.session.ownership.cascades import changes_references
from pragmatic_ddd_sqlalchemy.session.ownership.parents import Link
from pragmatic_ddd_sqlalchemy.session.ownership.query_filter import may_read
from pragmatic_ddd_sqlalchemy.session.ownership.replacements import (
    find_replacements,
    with_new_unique_values,
)
from pragmatic_ddd_sqlalchemy.session.state.aliases import Identity, ListOfParent, State
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    has_changed_column,
    owning_roots,
    parent_links,
    with_cascade,
)
from pragmatic_ddd_sqlalchemy.session.structure.hidden_rows import get_even_if_hidden

Roots = frozenset[Mapper[Any]]  # a result of owning_roots


@attrs.define(eq=False)
class Postponements:
    """The postponed orphans of one transaction.

    Attributes:
        session: The session.
        orphans: All of them, each under the link that it has lost.
        deferred_deletes: Those whose delete is deferred, with their identities.
        deferred_parts: At least those, and what will be deleted with them.
        loading: The classes of which the running query only loads one aggregate, or a part of one.
        may_be_released: Whether a write may have removed a reference that has required an orphan.
    """

    session: Session
    orphans: dict[Link, object] = attrs.field(factory=dict)
    deferred_deletes: dict[State, Identity] = attrs.field(factory=dict)
    deferred_parts: set[State] = attrs.field(factory=set)
    loading: Roots | None = None
    may_be_released: bool = False
    _is_queried: bool = False  # whether the latest statement reads an orphan's table
    _harmless_load: Roots | None = None  # the load that the deferred deletes cannot affect
    _former_parents: set[State] = attrs.field(factory=set)

    def begin_flush(self, *, is_autoflush: bool) -> None:
        """Make the flush reconsider the orphans that it may not leave in place."""
        if not is_autoflush:
            self._make_due()
            for orphan in self.orphans.values():
                attributes.flag_dirty(orphan)
            return
        if self.deferred_deletes and self._are_due():
            self._make_due()
        self.may_be_released |= bool(self.session.deleted) or changes_references(self.session, ())
        # Checking after each write would take quadratic time in a loop over the orphans.
        if self.may_be_released and self._is_queried:
            self.may_be_released = False
            for (state, _), orphan in self.orphans.items():
                if state not in self.deferred_deletes:
                    attributes.flag_dirty(orphan)

    def note_statement(self, statement: ORMExecuteState) -> None:
        """Record whether the statement that the next flush precedes could find an orphan."""
        mappers = {state.mapper for state, _ in self.orphans}
        self._is_queried = any(may_read(statement, mapper) for mapper in mappers)

    def can_wait(
        self, orphans: Mapping[State, Sequence[ListOfParent]], receivers: Collection[State]
    ) -> bool:
        """Return whether the running autoflush can defer the deletes of new and earlier orphans.

        Args:
            orphans: The new orphans, with their former lists. One without any cannot wait.
            receivers: The parents that have gained a child, which may take an orphan's unique key.
        """
        if self.loading is None or self.session.deleted or not all(orphans.values()):
            return False
        if self.deferred_deletes and self._are_due():
            return False
        lists = [former for former_lists in orphans.values() for former in former_lists]
        for parent, relationship in lists:
            is_loaded = relationship.key in parent.dict  # otherwise this query may be loading it
            if not is_loaded or owning_roots(relationship.mapper) != self.loading:
                return False
        parts = [part for orphan in orphans for part in with_cascade(orphan)]
        # If a former parent is an orphan too, a later flush would not know which to delete first.
        involved = {*receivers, *parts}
        return (
            involved.isdisjoint(parent for parent, _ in lists)
            and involved.isdisjoint(self._former_parents)
            and not any(part.committed_state for part in parts if part not in orphans)
            and not find_replacements(parts, with_new_unique_values(self.session))
        )

    def defer_deletes(self, orphans: Mapping[State, Sequence[ListOfParent]]) -> None:
        """Record orphans for which ``can_wait`` is true."""
        self._harmless_load = self.loading
        for orphan, lists in orphans.items():
            self.deferred_deletes[orphan] = cast("Identity", orphan.key)
            self.deferred_parts.update(with_cascade(orphan))
            self._former_parents.update(parent for parent, _ in lists)

    def discard_deferred(self, state: State) -> None:
        """Let an orphan wait until no row requires it."""
        self.deferred_deletes.pop(state, None)
        if not self.deferred_deletes:
            self.deferred_parts.clear()
            self._former_parents.clear()

    def forget(self, state: State) -> None:
        """Record that a child has a parent again, or has been deleted."""
        self.discard_deferred(state)
        for link in parent_links(state.mapper):
            self.orphans.pop((state, link.relationship), None)

    def note_unloading(self) -> None:
        """Record that an object was expired or expunged, so that any load may find an orphan."""
        self._harmless_load = None

    def must_precede_writes(self) -> bool:
        """Return whether the next flush may need the keys of the orphans, or read their rows."""
        changed = map(instance_state, self.session.dirty)
        return bool(self.session.new) or any(
            (parent_links(state.mapper) and has_changed_column(state)) or _has_assigned_sql(state)
            for state in changed
        )

    def clear(self) -> None:
        """Forget the orphans, after the rollback of a savepoint."""
        self.orphans.clear()
        self.deferred_deletes.clear()
        self.deferred_parts.clear()
        self._former_parents.clear()

    def _are_due(self) -> bool:
        is_harmless = self.loading is not None and self.loading == self._harmless_load
        return not is_harmless or bool(self.session.deleted) or self.must_precede_writes()

    def _make_due(self) -> None:
        for state, (cls, key, token) in list(self.deferred_deletes.items()):
            if state.persistent:
                attributes.flag_dirty(state.obj())
                continue
            # The program takes it for deleted, and has expunged it or made it transient.
            self.forget(state)
            stored = get_even_if_hidden(self.session, cls, key, token)
            if stored is not None:
                self.session.delete(stored)
                self.deferred_deletes[instance_state(stored)] = cls, key, token


def _has_assigned_sql(state: State) -> bool:
    """Return whether an object's UPDATE evaluates an expression, which may be a subquery."""
    values = (state.dict.get(name) for name in state.committed_state)
    return any(
        isinstance(value, ClauseElement) or hasattr(value, "__clause_element__") for value in values
    )
