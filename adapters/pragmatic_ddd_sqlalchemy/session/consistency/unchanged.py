"""Keeps what a unit of work has only read from being expired by its final rollback."""

from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.session.consistency.root_changes import RootChanges
from pragmatic_ddd_sqlalchemy.session.consistency.versioning import EarlierVersions, version_key
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.structure.children import loaded_parts
from pragmatic_ddd_sqlalchemy.session.tracking.session import WAS_ONLY_READ, OutboxSession


def detach_unchanged(session: OutboxSession) -> None:
    """Expunge the unchanged aggregates, or all objects if the transaction has changed none."""
    stack = session.outbox_work.stack
    if stack is None or not session.is_active:
        return
    session.outbox_work.mutations.before_discarding()  # flags the changes made in place
    if not (stack.has_flushed or stack.tracked or session.new or session.dirty or session.deleted):
        for root in _roots(session):
            instance_state(root).info[WAS_ONLY_READ] = True
        session.expunge_all()
        return
    changed = _changed_objects(session, stack)
    for root in _roots(session):
        state = instance_state(root)
        if stack.has_flushed and version_key(state.mapper) is None:
            continue  # nothing has recorded whether a flush wrote its children
        # Expunging it also expunges the objects that it cascades to, which may be other aggregates.
        cascaded = [part for _, _, part, _ in state.mapper.cascade_iterator("expunge", state)]
        parts = [*loaded_parts(state), *cascaded]
        if changed.isdisjoint(parts):
            state.info[WAS_ONLY_READ] = True
            for part in parts:
                if part.persistent:
                    session.expunge(part.obj())


def _roots(session: OutboxSession) -> list[AggregateRoot]:
    return [instance for instance in session if isinstance(instance, AggregateRoot)]


def _changed_objects(session: OutboxSession, stack: FrameStack) -> set[State]:
    """Return the objects with unflushed changes or events, and the parents of flushed changes."""
    changed: set[State] = set(stack.tracked)
    changed.update(map(instance_state, [*session.new, *session.dirty, *session.deleted]))
    for frame in stack.frames:
        roots = frame.parts[RootChanges]
        changed.update(frame.writes, roots.to_write)
        for identity in (*roots.unloaded_parents, *frame.parts[EarlierVersions].loaded):
            parent: object = session.identity_map.get(identity)
            if parent is not None:  # it was loaded after the flush
                changed.add(instance_state(parent))
    return changed
