"""Notes the mapped sets that cannot find a member once a flush has generated its id.

The hash of an entity follows its id. Rehashing the set would break working programs: after
``tasks |= wanted`` and a flush, ``tasks &= wanted`` would delete the new tasks, because ``wanted``
still has their old hashes.
"""

import inspect
from collections.abc import Iterable, Iterator
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Mapper

from pragmatic_ddd.application.diagnosis import Note
from pragmatic_ddd.domain import Entity
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    Relationship,
    declared_relationships,
    registry_mappers,
)
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import declared_target


def entity_set_notes(roots: Iterable[Mapper[Any]]) -> Iterator[Note]:
    """Name each such set in the registries of some roots, without configuring their mappers."""
    sets = {
        relationship
        for root in roots
        for mapper in registry_mappers(root)
        for relationship in filter(_is_stored_set, declared_relationships(mapper))
    }
    for relationship in sorted(sets, key=str):
        member = declared_target(relationship)
        if member is not None and _hash_may_change(member):
            name = member.class_.__name__
            yield Note(
                f"{relationship} is a set, which no longer finds or discards a new {name} once a "
                "flush has generated its id",
                "use a list, assign the id in the constructor, or write "
                f"__hash__ = object.__hash__ and __eq__ = object.__eq__ in {name}",
            )


def _is_stored_set(relationship: Relationship) -> bool:
    collection = relationship.collection_class
    is_set = isinstance(collection, type) and issubclass(collection, set)
    return is_set and not relationship.viewonly


def _hash_may_change(member: Mapper[Any]) -> bool:
    follows_id = inspect.getattr_static(member.class_, "__hash__") is Entity.__hash__
    return follows_id and any(map(_is_generated, member.primary_key))


def _is_generated(column: object) -> bool:
    if not isinstance(column, sa.Column):
        return False
    has_default = column.default is not None or column.server_default is not None
    return has_default or column is column.table.autoincrement_column
