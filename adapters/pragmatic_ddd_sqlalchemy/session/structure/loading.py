"""Loading of a whole aggregate, for code that cannot load lazily: async code, or after a close.

It completes an instance instead of adding options to a query, because the instance may be new or
come from the identity map.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

import sqlalchemy as sa
from sqlalchemy.orm import PassiveFlag, Session, attributes, selectinload, with_parent

from pragmatic_ddd._orm import ORM_STATE
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    Relationship,
    has_children,
    holds_children,
    is_content,
    loaded_members,
)

# The default, and the eager strategies. Any other is a decision not to load.
LOADED_STRATEGIES = frozenset({"select", "selectin", "joined", "subquery", "immediate", False})
MAX_KEYS = 500
_LOADS = "pragmatic_ddd_loads"  # an execution option: the relationship that a query only loads

# For statements on the application's columns. A type's arguments, such as lazily translated labels,
# may not be hashable, and would be part of the cache key.
UNCACHED = {"compiled_cache": None}


def load_whole(session: Session, aggregate: AggregateRoot) -> None:
    """Load the missing columns, children and links, except for those that the mapping defers."""
    root: State | None = vars(aggregate).get(ORM_STATE)
    if root is None or not (root.expired_attributes or has_children(root.mapper)):
        return
    if root.session is not session:
        return
    level = [root]
    seen: set[State] = set()
    while level := [state for state in level if state.persistent and state not in seen]:
        seen.update(level)
        parents: dict[Relationship, list[State]] = defaultdict(list)
        for state in level:
            _load_columns(state)
            for relationship in filter(is_content, state.mapper.relationships):
                parents[relationship].append(state)
        level = []
        for relationship, states in parents.items():
            if relationship.lazy in LOADED_STRATEGIES:
                _load_relationship(session, relationship, states)
            if holds_children(relationship):
                level.extend(_loaded_children(relationship, states))


def peek(
    session: Session, parent: State, relationship: Relationship, limit: int
) -> Sequence[object]:
    """Return the members of a list, but do not load it: that changes what a deletion does."""
    if relationship.key in parent.dict:
        return loaded_members(parent, relationship)
    is_member = with_parent(parent.obj(), relationship.class_attribute)
    query = sa.select(relationship.entity).where(is_member).limit(limit)
    return session.scalars(query.execution_options(**{_LOADS: relationship})).unique().all()


def loaded_relationship(statement: object) -> Relationship | None:
    """Return the relationship that a statement loads for objects that are in the session.

    Only a ``do_orm_execute`` listener has a public name for this. In SQLAlchemy 2.0, any such
    listener can break a query that combines ``yield_per`` with ``selectinload``.
    """
    if not isinstance(statement, sa.Select):
        return None
    path = getattr(statement._compile_options, "_current_path", None)  # noqa: SLF001
    return getattr(path, "prop", None) or statement.get_execution_options().get(_LOADS)


def _load_columns(state: State) -> None:
    columns = state.mapper.column_attrs
    for name in list(state.expired_attributes):
        if name in columns and not columns[name].deferred:
            getattr(state.obj(), name)  # the first one loads them all


def _load_relationship(
    session: Session, relationship: Relationship, parents: Sequence[State]
) -> None:
    missing = [state for state in parents if relationship.key not in state.dict]
    if len(missing) > 1:  # lazy loading would take one query for each parent
        mapper = relationship.parent
        query = sa.select(mapper).options(selectinload(relationship.class_attribute))
        query = query.execution_options(**{_LOADS: relationship})
        for start in range(0, len(missing), MAX_KEYS):
            keys = [state.identity for state in missing[start : start + MAX_KEYS]]
            session.execute(query.where(sa.tuple_(*mapper.primary_key).in_(keys))).unique().all()
    for state in missing:
        getattr(state.obj(), relationship.key)


def _loaded_children(relationship: Relationship, parents: Sequence[State]) -> Iterator[State]:
    for state in parents:
        if relationship.key in state.dict and relationship.lazy not in {"write_only", "dynamic"}:
            passive = PassiveFlag.PASSIVE_NO_INITIALIZE
            children = attributes.get_history(state.obj(), relationship.key, passive).non_deleted()
            yield from (attributes.instance_state(child) for child in children if child is not None)
