"""Finds the flushes that change an aggregate with invariants in a session without an outbox.

Only an outbox's session checks invariants, so ``unattached_sessions`` treats such a change like an
event that would be lost.
"""

import functools
from collections.abc import Iterator

from sqlalchemy.orm import Mapper, Session
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.invariants import has_invariants
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.session.lost_events.unattached_sessions import (
    is_watched,
    note_unchecked,
)
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    ChangedRoots,
    forget_mappings,
    has_changed_column,
    is_under_invariants,
)


@functools.cache
def watch_unchecked_invariants() -> None:
    """Start examining the flushes of every session that has no outbox attached."""
    add_listener(Mapper, "after_configured", forget_mappings)
    add_listener(Session, "before_flush", _before_flush)


def _before_flush(session: Session, _context: object, _instances: object) -> None:
    if is_watched(session) and (root_class := next(_changed_root_classes(session), None)):
        note_unchecked(session, root_class)


def _changed_root_classes(session: Session) -> Iterator[type]:
    """Yield the classes of the changed roots with invariants. A deleted root needs no check."""
    deleted = session.deleted
    saved = [*session.new, *session.dirty]
    classes: set[type] = {type(instance) for instance in (*saved, *deleted)}
    if not any(map(is_under_invariants, classes)):
        return
    for instance in saved:
        if isinstance(instance, AggregateRoot) and has_invariants(instance):
            state = instance_state(instance)
            if state.pending or has_changed_column(state):
                yield type(instance)
    search = ChangedRoots(session)
    search.add_unflushed()
    changed = search.under_invariants()
    yield from (type(root) for root in changed.roots.values() if root not in deleted)
    yield from (root_class for root_class, *_ in changed.unloaded)
