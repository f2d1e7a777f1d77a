"""Reports the broken invariant if the database refuses a commit's flush, as for a unique key.

Invariants are checked after the flush, so a constraint that states the same rule fails first. The
rollback then expires the objects. ``after_rollback`` fires just before that, when they still have
their values, but nothing can be loaded. A commit that succeeds pays nothing for this.
"""

import contextlib
import functools
import sys
from collections.abc import Iterator

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain.invariants import broken_despite_failures, has_invariants
from pragmatic_ddd.errors import BrokenRuleAggregateError
from pragmatic_ddd_sqlalchemy.errors import is_permanent
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.session.consistency.root_changes import RootChanges
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.tracking.work import TrackedSession


@attrs.define(eq=False)
class _FinalFlush:
    """The flush of aggregates that are complete, unlike those in the middle of a command.

    Attributes:
        is_running: Whether it is running.
        broken: The broken invariants that were found when the database refused it.
    """

    is_running: bool = False
    broken: BrokenRuleAggregateError | None = None


@functools.cache
def watch_refused_flushes() -> None:
    """Register the listener that ``flush_for_check`` needs."""
    add_listener(Session, "after_rollback", _find_broken)


def flush_for_check(session: Session, stack: FrameStack) -> None:
    """Flush the aggregates whose invariants are about to be checked.

    Raises:
        BrokenRuleAggregateError: The database has refused the flush, and an invariant is broken.
    """
    flush = stack.parts[_FinalFlush]
    flush.is_running = True
    flush.broken = None
    try:
        session.flush()
    except DBAPIError as error:
        if flush.broken is None:
            raise
        raise flush.broken from error
    finally:
        flush.is_running = False


def _find_broken(session: Session) -> None:
    error = sys.exception()
    if not isinstance(error, DBAPIError) or not isinstance(session, TrackedSession):
        return
    stack = session.outbox_work.stack
    if stack is None or not stack.parts[_FinalFlush].is_running or not is_permanent(error):
        return
    changed = (*session.new, *session.dirty, *stack.top.parts[RootChanges].to_check.values())
    deleted = session.deleted
    roots = {
        id(root): root
        for root in changed
        if has_invariants(root) and root not in deleted and root in session
    }
    with contextlib.ExitStack() as restore, session.no_autoflush:
        for instance in session.new if roots else ():
            restore.enter_context(_as_if_inserted(instance_state(instance)))
        errors = [rule.error() for root in roots.values() for rule in broken_despite_failures(root)]
    if errors:
        stack.parts[_FinalFlush].broken = BrokenRuleAggregateError(errors)


@contextlib.contextmanager
def _as_if_inserted(state: State) -> Iterator[None]:
    """Fill in constant defaults, and make reading any other generated value fail."""
    values = state.dict
    generated = {
        name: column
        for name, column in state.mapper.columns.items()
        if values.get(name) is None and _is_generated(column)
    }
    given = {name: None for name in generated if name in values}
    for name, column in generated.items():
        values.pop(name, None)
        default = getattr(column, "default", None)
        if isinstance(default, sa.ColumnDefault) and default.is_scalar:
            values[name] = default.arg
    unknown = generated.keys() - values.keys() - state.expired_attributes
    state.expired_attributes.update(unknown)
    try:
        yield
    finally:
        state.expired_attributes.difference_update(unknown)
        for name in generated:
            values.pop(name, None)
        values.update(given)


def _is_generated(column: sa.ColumnElement[object]) -> bool:
    if not isinstance(column, sa.Column):
        return True
    has_default = column.default is not None or column.server_default is not None
    return has_default or column.primary_key or bool(column.foreign_keys)
