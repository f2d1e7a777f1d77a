"""Keeps an entity without an id out of a mapped set, which would lose track of it.

The hash of an entity follows its id, so the set would no longer find it once a flush has generated
that. Rehashing the set is not a fix: after ``tasks |= wanted`` and a flush, ``tasks &= wanted``
would delete the new tasks, because ``wanted`` still has their old hashes.

The mapping alone does not show the mistake, because a constructor may assign every id.
"""

import functools
from typing import Any

from sqlalchemy.orm import Mapper

from pragmatic_ddd.domain import Entity
from pragmatic_ddd.domain.entity import id_of
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    Relationship,
    declared_relationships,
)


def stored_sets(mapper: Mapper[Any]) -> list[Relationship]:
    """Return the relationships of a class that are sets, without configuring its mapper."""
    return [
        relationship
        for relationship in declared_relationships(mapper)
        if isinstance(relationship.collection_class, type)
        and issubclass(relationship.collection_class, set)
        and not relationship.viewonly
    ]


def hash_follows_id(cls: type) -> bool:
    """Return whether the hash of an instance changes when it gets its id."""
    hash_method: object = cls.__hash__
    return hash_method is Entity.__hash__


def set_fix(member: type) -> str:
    """Return the ways to keep new instances of a class in a mapped collection."""
    return (
        "use a list, assign the id first, or write __hash__ = object.__hash__ and "
        f"__eq__ = object.__eq__ in {member.__name__}"
    )


def check_new_members(mapper: Mapper[Any]) -> None:
    """From now on, raise ``ValueError`` if a set of this class gains an entity without an id."""
    for relationship in stored_sets(mapper):
        check = functools.partial(_check_member, str(relationship))
        add_listener(getattr(mapper.class_, relationship.key), "append", check)


def _check_member(path: str, _parent: object, member: object, _initiator: object) -> None:
    cls: type = type(member)
    if hash_follows_id(cls) and id_of(member) is None:
        raise ValueError(
            f"{path} is a set, and this {cls.__name__} has no id yet, so the set would no longer "
            f"find or discard it once it has one: {set_fix(cls)}"
        )
