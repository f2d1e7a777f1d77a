"""Keeps a mapped set of entities working after a flush has given them their ids.

The hash of an entity follows its id, so the set could no longer find or discard the new members.
"""

import functools
from collections.abc import Callable, Iterator
from typing import Any

from sqlalchemy.orm import MANYTOONE, Session
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.collections import CollectionAdapter, InstrumentedSet, collection_adapter

from pragmatic_ddd.domain import Entity
from pragmatic_ddd_sqlalchemy.instrumentation.methods import wrap_method
from pragmatic_ddd_sqlalchemy.session.structure.children import loaded_members


def rehash_sets(session: Session) -> None:
    """Rehash the sets that hold an entity that the flush has inserted. Call in ``after_flush``."""
    new = session.new
    entities = [instance for instance in new if isinstance(instance, Entity)]
    if not entities:
        return
    # An earlier flush may have seen the parent's change, while the child was not in the session.
    parents = [parent for entity in entities for parent in _parents_of(entity)]
    for holder in new.union(session.dirty).union(parents):
        for value in list(vars(holder).values()):
            if _is_entity_set(value) and any(member in new for member in value):
                _rehash(value)


@functools.cache
def protect_set_iteration() -> None:
    """Make a loop over such a set use a copy. A query in its body can rehash the set."""

    def iterate(proceed: Callable[[object], Iterator[object]], members: object) -> Iterator[object]:
        iterator = proceed(members)
        return iter(list(iterator)) if _is_entity_set(members) else iterator

    wrap_method(InstrumentedSet, "__iter__", iterate)


def _parents_of(child: Entity) -> Iterator[object]:
    state = instance_state(child)
    for relationship in state.mapper.relationships:
        if relationship.direction is MANYTOONE:
            yield from loaded_members(state, relationship)


def _is_entity_set(value: object) -> bool:
    if not isinstance(value, InstrumentedSet):
        return False
    adapter: CollectionAdapter | None = collection_adapter(value)  # None once it is replaced
    relationship: Any = None if adapter is None else adapter.attr.parent_token
    return relationship is not None and issubclass(relationship.mapper.class_, Entity)


def _rehash(members: InstrumentedSet[object]) -> None:
    """The methods of the base class fire no collection events."""
    rehashed = set(iter(members))  # set(members) would copy the old hashes
    # SQLite can reuse the id of a deleted member, and both members must stay.
    if len(rehashed) == len(members):
        set.clear(members)
        set.update(members, rehashed)
