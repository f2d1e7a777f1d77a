"""Notes the mapped sets that reject a new member, unless it gets its id before a flush."""

from collections.abc import Iterable, Iterator
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Mapper

from pragmatic_ddd.application.diagnosis import Note
from pragmatic_ddd_sqlalchemy.session.structure.entity_sets import (
    hash_follows_id,
    set_fix,
    stored_sets,
)
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import (
    declared_target,
    with_children,
)


def entity_set_notes(roots: Iterable[Mapper[Any]]) -> Iterator[Note]:
    """Name each such set of some roots and their children, without configuring their mappers."""
    sets = {
        relationship
        for mapper in with_children(roots, only_certain=False)
        for relationship in stored_sets(mapper)
    }
    for relationship in sorted(sets, key=str):
        member = declared_target(relationship)
        if member is not None and _hash_may_change(member):
            yield Note(
                f"{relationship} is a set, so adding a {member.class_.__name__} raises an error "
                "if its id is left to the flush",
                set_fix(member.class_),
            )


def _hash_may_change(member: Mapper[Any]) -> bool:
    return hash_follows_id(member.class_) and any(map(_is_generated, member.primary_key))


def _is_generated(column: object) -> bool:
    if not isinstance(column, sa.Column):
        return False
    has_default = column.default is not None or column.server_default is not None
    return has_default or column is column.table.autoincrement_column
