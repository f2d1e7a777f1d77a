"""The flushes of a commit, which give every aggregate the state that is stored."""

import itertools

from sqlalchemy.orm import Session

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.consistency.invariants import prepare_check
from pragmatic_ddd_sqlalchemy.session.consistency.root_changes import RootChanges
from pragmatic_ddd_sqlalchemy.session.consistency.root_locks import (
    load_changed_roots,
    touch_changed_roots,
)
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
        is_flushed = is_stable and (rounds or not (stack.unwritten or session.dirty))
        if is_flushed and (not changes.to_check or prepare_check(session, stack, resynced)):
            return with_events
    raise UnitOfWorkError(
        "deferred events or flush listeners are still raising new events after "
        f"{_MAX_ROUNDS} rounds: check for a cycle"
    )


def touch_unwritten(session: Session, stack: FrameStack) -> None:
    """Force a write of every aggregate that has events and has not been written yet.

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
    with session.no_autoflush:  # this runs inside a flush and may load a version
        for state, tracked in unchanged:
            is_kept = state.persistent and tracked.aggregate not in deleted
            if is_kept and version_key(state.mapper) is not None:
                touch(tracked.aggregate)
