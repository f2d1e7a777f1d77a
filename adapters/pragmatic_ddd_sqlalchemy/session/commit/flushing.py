"""The flushes of a commit, which give every aggregate the state that is stored."""

import itertools

from sqlalchemy.orm import Session

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.consistency.invariants import prepare_check
from pragmatic_ddd_sqlalchemy.session.consistency.refused_flushes import flush_for_check
from pragmatic_ddd_sqlalchemy.session.consistency.root_changes import RootChanges
from pragmatic_ddd_sqlalchemy.session.consistency.root_locks import (
    load_changed_roots,
    touch_changed_roots,
)
from pragmatic_ddd_sqlalchemy.session.consistency.row_locks import lock_rows
from pragmatic_ddd_sqlalchemy.session.consistency.unchecked_roots import advance_unchecked_roots
from pragmatic_ddd_sqlalchemy.session.consistency.versioning import touch, version_key
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.phase import CommitPhase
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.state.tracked import TrackedAggregate
from pragmatic_ddd_sqlalchemy.session.structure.children import has_changed_column
from pragmatic_ddd_sqlalchemy.session.tracking.work import TrackedSession

_MAX_ROUNDS = 100


def flag_changes_in_place(session: TrackedSession, stack: FrameStack) -> None:
    """Make the commit's flush write the values that were changed in place."""
    mutations = session.outbox_work.mutations
    if mutations.is_active:
        frame = stack.top
        mutations.flag_all(
            session, itertools.chain(frame.writes, frame.parts[RootChanges].to_write)
        )


def flush_until_stable(
    session: TrackedSession, stack: FrameStack
) -> list[tuple[State, TrackedAggregate]]:
    """Flush and build deferred events until no new events or changes appear.

    Each round also checks the lists of children, and rereads what invariants will see.

    Returns:
        The aggregates whose events are to be stored.
    """
    changes = stack.top.parts[RootChanges]
    resynced: set[object] = set()
    for rounds in range(_MAX_ROUNDS):
        touch_unwritten(session, stack)  # a flush does nothing if no object is dirty
        touch_changed_roots(session, stack)
        stack.phase = CommitPhase.FLUSHING
        try:
            if session.outbox_work.has_invariants:
                flush_for_check(session, stack)
            else:
                session.flush()
        finally:
            stack.phase = CommitPhase.OPEN
        ownership = session.outbox_work.ownership
        has_moved = ownership is not None and ownership.decide()
        load_changed_roots(session, stack)
        if not rounds:
            for tracked in stack.tracked.values():
                tracked.begin()
        with_events = list(stack.tracked_with_events())
        built = [tracked.build() for _, tracked in with_events]
        # A second flush picks up changes that listeners made during the first.
        is_stable = not (has_moved or any(built) or changes.to_write)
        is_flushed = is_stable and (rounds or not (stack.unwritten or _has_changes(session)))
        if is_flushed and (not changes.to_check or prepare_check(session, stack, resynced)):
            # The UPDATE of a subclass may have locked only the row in its own table.
            if subclassed := [state for state, _ in with_events if state.mapper.inherits]:
                lock_rows(session, stack, filter(_needs_lock, subclassed))
            advance_unchecked_roots(session, stack)
            return with_events
    raise UnitOfWorkError(
        "deferred events or flush listeners are still raising new events after "
        f"{_MAX_ROUNDS} rounds: check for a cycle"
    )


def _has_changes(session: Session) -> bool:
    return bool(session.dirty or session.new or session.deleted)


def _needs_lock(state: State) -> bool:
    return state.persistent and version_key(state.mapper) is None


def touch_unwritten(session: Session, stack: FrameStack) -> None:
    """Force a write of every aggregate that has events and has not been written yet.

    An aggregate without a version is locked instead.

    Aggregates with a changed column are left to the flush. If a listener reverts that change, the
    aggregate stays unwritten and is touched before the next flush.
    """
    unwritten = stack.unwritten.items()
    unchanged = [
        (state, tracked)
        for state, tracked in unwritten
        if tracked.event_count and not has_changed_column(state)
    ]
    if not unchanged:
        return
    deleted = session.deleted
    unversioned = []
    with session.no_autoflush:  # this runs inside a flush and may load a version
        for state, tracked in unchanged:
            if not state.persistent or tracked.aggregate in deleted:
                continue
            if version_key(state.mapper) is None:
                unversioned.append(state)
            else:
                touch(tracked.aggregate)
    if unversioned:
        lock_rows(session, stack, unversioned)
