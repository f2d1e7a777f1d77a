"""The flushes of a commit, which give every aggregate the state that is stored."""

from typing import cast

from sqlalchemy.orm import Session

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.consistency.invariants import prepare_check
from pragmatic_ddd_sqlalchemy.session.consistency.root_locks import (
    load_changed_roots,
    touch_changed_roots,
)
from pragmatic_ddd_sqlalchemy.session.consistency.versioning import touch, version_key
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.pins import Pin
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.structure.children import has_changed_column
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession

_MAX_ROUNDS = 100


def flush_until_stable(session: Session, stack: FrameStack) -> list[tuple[State, Pin]]:
    """Flush and build deferred events until no new events or changes appear.

    Returns:
        The aggregates whose events are to be stored.
    """
    resynced: set[object] = set()
    for rounds in range(_MAX_ROUNDS):
        touch_unwritten(session, stack)  # a flush does nothing if no object is dirty
        touch_changed_roots(session, stack)
        stack.is_touched = True
        try:
            session.flush()
        finally:
            stack.is_touched = False
        ownership = cast("OutboxSession", session).outbox_work.ownership
        has_moved = ownership is not None and ownership.decide()
        load_changed_roots(session, stack)
        if not rounds:
            for pin in stack.pins.values():
                pin.begin()
        pins = list(stack.pins_with_events())
        built = [pin.build() for _, pin in pins]
        # A second flush picks up changes that listeners made during the first.
        is_stable = not (has_moved or any(built) or stack.top.changed_roots)
        is_flushed = is_stable and (rounds or not (stack.unwritten or session.dirty))
        if is_flushed and (not stack.top.to_check or prepare_check(session, stack, resynced)):
            return pins
    raise UnitOfWorkError(
        "deferred events or flush listeners are still raising new events after "
        f"{_MAX_ROUNDS} rounds: check for a cycle"
    )


def touch_unwritten(session: Session, stack: FrameStack) -> None:
    """Force a write of every aggregate that has events and has not been written yet.

    Aggregates with a changed column are left to the flush. If a listener reverts that change, the
    aggregate stays unwritten and is touched before the next flush.
    """
    pins = stack.unwritten.items()
    unchanged = [one for one in pins if one[1].event_count and not has_changed_column(one[0])]
    if not unchanged:
        return
    deleted = session.deleted
    with session.no_autoflush:  # this runs inside a flush and may load a version
        for state, pin in unchanged:
            is_kept = state.persistent and pin.aggregate not in deleted
            if is_kept and version_key(state.mapper) is not None:
                touch(pin.aggregate)
