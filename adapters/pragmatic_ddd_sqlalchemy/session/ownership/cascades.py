"""What the deletion of an aggregate cascades to, if its lists are stale or not flushed yet."""

from collections.abc import Container
from typing import Any

from sqlalchemy.orm import (
    MANYTOONE,
    ONETOMANY,
    Mapper,
    PassiveFlag,
    Session,
    attributes,
    class_mapper,
)
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd_sqlalchemy.session.ownership.rows.limits import MAX_ROWS
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    Relationship,
    child_classes,
    child_lists,
    foreign_key,
)
from pragmatic_ddd_sqlalchemy.session.structure.loading import peek


def owned_children(session: Session, root: State) -> dict[State, object]:
    """Return the stored children that are deleted with a root. This leaves its lists unloaded."""
    found: dict[State, object] = {}
    pending = [root] if root.persistent else []
    while pending and len(found) < MAX_ROWS:
        parent = pending.pop()
        for relationship in child_lists(parent.mapper):
            children = (
                peek(session, parent, relationship, MAX_ROWS) if relationship.cascade.delete else ()
            )
            for child in map(instance_state, children):
                if child.persistent and child not in found:
                    found[child] = child.obj()
                    pending.append(child)
    return found


def has_dynamic_list(parent: Mapper[Any]) -> bool:
    """Return whether a cascade reads a list that includes unflushed removals: a dynamic one."""
    return any(
        relationship.lazy == "dynamic"
        and relationship.cascade.delete
        and not relationship.passive_deletes
        for mapper in (parent, *map(class_mapper, child_classes(parent)))
        for relationship in child_lists(mapper)
    )


def changes_references(session: Session, ignored: Container[State]) -> bool:
    """Return whether the next flush may change which rows refer to each other."""
    for state in map(instance_state, session.dirty):
        mapper = state.mapper
        for name in () if state in ignored else state.committed_state:
            if name in mapper.relationships or (
                name in mapper.columns and mapper.columns[name].foreign_keys
            ):
                return True
    return False


def drop_reassigned(root: State) -> None:
    """Keep a cascade from deleting outside objects that have been given another parent.

    A repair does the same for children.
    """
    for relationship in root.mapper.relationships if root.persistent else ():
        is_outside = relationship.direction is ONETOMANY and relationship not in child_lists(
            root.mapper
        )
        if not is_outside or relationship.lazy in {"dynamic", "write_only"}:
            continue
        members = _cascade_targets(root, relationship)
        kept = [member.obj() for member in members if not _has_left(member, root, relationship)]
        has_removals = members and root.attrs[relationship.key].history.deleted
        if len(kept) < len(members) and not has_removals:  # the flush needs that history
            value = kept if relationship.uselist else None
            attributes.set_committed_value(root.obj(), relationship.key, value)


def cascade_history(parent: State, relationship: Relationship) -> attributes.History:
    """Return the history of a list, after loading it if the deletion of its parent would."""
    loading = PassiveFlag.PASSIVE_OFF | PassiveFlag.NO_RAISE
    passive = PassiveFlag.PASSIVE_NO_INITIALIZE if relationship.passive_deletes else loading
    return attributes.get_history(parent.obj(), relationship.key, passive)


def _cascade_targets(parent: State, relationship: Relationship) -> list[State]:
    if not relationship.cascade.delete:
        return []
    targets = cascade_history(parent, relationship).non_deleted()
    return [instance_state(target) for target in targets if target is not None]


def _has_left(member: State, parent: State, relationship: Relationship) -> bool:
    """Return whether an object was assigned another parent, or another parent's key."""
    if not member.persistent:
        return False
    for reference in member.mapper.relationships:
        is_reverse = (
            reference.direction is MANYTOONE and reference.local_columns == relationship.remote_side
        )
        if is_reverse and reference.key in member.committed_state:
            return member.dict.get(reference.key) is not parent.obj()
    for source, name in foreign_key(relationship):
        parent_value = getattr(parent.obj(), source)
        value = member.dict.get(name, parent_value)
        # Unless the key was just assigned, the database may have converted it or ignored its case.
        is_comparable = name in member.committed_state or type(value) is type(parent_value)
        if (
            is_comparable
            and value != parent_value
            and str(value).casefold() != str(parent_value).casefold()
        ):
            return True
    return False
