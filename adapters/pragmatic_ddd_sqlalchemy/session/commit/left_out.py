"""Rejects a commit that leaves out an aggregate which its call has changed or returned.

The checks follow the commit's last flush, because until then the caller, a cascade or a listener
can still add the aggregate.
"""

import functools
from collections.abc import Callable
from typing import Self

import attrs
from sqlalchemy.orm import Session

from pragmatic_ddd.application.commits.untracked_aggregates import UntrackedAggregates, reject_lost
from pragmatic_ddd_sqlalchemy.session.lost_events.watcher import HANDLES_EVENTS
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.tracking.work import TrackedSession


@attrs.define(eq=False)
class _Checks:
    """The checks of one savepoint. Its rollback drops them, together with the call's other work."""

    functions: list[Callable[[], None]] = attrs.Factory(list)

    def absorb(self, released: Self) -> None:
        self.functions += released.functions


def check_at_commit(session: Session, check: Callable[[], None]) -> None:
    """Have the commit of the session's transaction call a function, which may raise."""
    if isinstance(session, TrackedSession):
        stack = session.outbox_work.open_stack(session)
        if stack is not None:
            stack.top.parts[_Checks].functions.append(check)


def require_changed(session: Session, untracked: UntrackedAggregates) -> None:
    """Require the stored aggregates that have collected events outside any session."""
    if isinstance(session, TrackedSession) and not session.info.get(HANDLES_EVENTS):
        for aggregate in untracked.take_stored():
            check_at_commit(session, functools.partial(reject_lost, aggregate))


def reject_left_out(stack: FrameStack) -> None:
    """Run the checks. No savepoint may be open."""
    if _Checks in stack.top.parts:
        for check in stack.top.parts[_Checks].functions:
            check()
