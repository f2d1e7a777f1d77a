"""Optimistic locking of the roots whose children a unit of work or a handler changes.

A plain session locks only some roots, such as those with invariants; see ``unchecked_roots``.

Each flush records those roots in the current savepoint's frame. The commit then writes the ones
that the transaction has not written anyway, so a change to children adds at most one version.
"""

from sqlalchemy.orm import Session, attributes, object_mapper

from pragmatic_ddd.domain.invariants import has_invariants
from pragmatic_ddd_sqlalchemy.session.consistency.root_changes import RootChanges, UncheckedRoots
from pragmatic_ddd_sqlalchemy.session.consistency.unchecked_roots import (
    load_parents,
    roots_of_unloaded,
)
from pragmatic_ddd_sqlalchemy.session.consistency.versioning import touch, version_key
from pragmatic_ddd_sqlalchemy.session.ownership.rows.catalog import cascaded_tables
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.structure.children import ChangedRoots, root_mappers


def note_changed_roots(stack: FrameStack, found: ChangedRoots) -> None:
    """Record the versioned roots that still need a write, with the version that was loaded."""
    changes = stack.top.parts[RootChanges]
    changes.unloaded_parents |= found.unloaded
    for state, root in found.roots.items():
        if has_invariants(root):
            changes.to_check[state] = root
        key = version_key(state.mapper)
        if key is not None and stack.write_of(state) is None:
            changes.to_write.setdefault(state, (root, state.dict.get(key)))


def touch_changed_roots(session: Session, stack: FrameStack) -> None:
    """Make the next flush write the recorded roots. No savepoint may be open."""
    changed = stack.top.parts[RootChanges].to_write
    if not changed:
        return
    deleted = session.deleted
    with session.no_autoflush:  # this may load a version
        for state, (root, _) in changed.items():
            if state.persistent and root not in deleted and stack.write_of(state) is None:
                touch(root)
    changed.clear()


def touch_before_cascade(session: Session, stack: FrameStack) -> None:
    """Write the recorded roots now if the database may delete them along with another row.

    The commit could not tell such a deletion from a concurrent one.
    """
    deleted = session.deleted
    if not deleted:
        return
    tables = cascaded_tables({object_mapper(instance) for instance in deleted})
    if not tables or all(tables.isdisjoint(mapper.tables) for mapper in root_mappers()):
        return
    changed = ChangedRoots(session)
    for frame in stack.frames:
        for root, _ in frame.parts[RootChanges].to_write.values():
            changed.add(root)
        for identity in frame.parts[
            RootChanges
        ].unloaded_parents:  # a query may have loaded them since
            parent: object = session.identity_map.get(identity)
            if parent is not None:
                changed.add(parent)
    for state, root in changed.roots.items():
        is_endangered = not tables.isdisjoint(state.mapper.tables) and root not in deleted
        if is_endangered and version_key(state.mapper) and stack.write_of(state) is None:
            touch(root)


def load_changed_roots(session: Session, stack: FrameStack) -> None:
    """Load and record the roots of children that were changed without their parents.

    Call this after a flush, so that eagerly loaded collections include the changes.
    """
    if UncheckedRoots in stack.top.parts:
        for checked in load_parents(session, stack):
            note_changed_roots(stack, checked)
    for found in roots_of_unloaded(session, stack.top.parts[RootChanges].unloaded_parents):
        note_changed_roots(stack, found)


def note_current_versions(stack: FrameStack) -> None:
    """Update the recorded versions, which the transaction's own bulk UPDATE may have advanced.

    They go into the innermost frame, so that its rollback brings the earlier ones back.
    """
    current = stack.top.parts[RootChanges].to_write
    for frame in stack.frames:
        for state, (root, _) in list(frame.parts[RootChanges].to_write.items()):
            key = version_key(state.mapper)
            if key is not None and key in state.dict:
                current[state] = (root, state.dict[key])


def keep_loaded_versions(stack: FrameStack) -> None:
    """Restore the versions that a savepoint's rollback has expired.

    A reloaded version could be that of a concurrent change, which would then go unnoticed.
    """
    for frame in reversed(stack.frames):
        for state, (root, version) in frame.parts[RootChanges].to_write.items():
            key = version_key(state.mapper)
            is_expired = key in state.expired_attributes and version is not None
            if key is not None and is_expired and stack.write_of(state) is None:
                attributes.set_committed_value(root, key, version)
