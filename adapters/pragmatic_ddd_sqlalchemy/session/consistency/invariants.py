"""The check of invariants at the end of a transaction, a joined command or a dry run.

Each flush records the changed roots in the current savepoint's frame. The steps are then::

    write the root ──▶ reread its children ──▶ if they were stale, run the hook again ──▶ check

The write checks the version and locks the row. Every change to a child needs such a write, so no
other transaction can commit one between the reread and this commit.
"""

import contextlib
import inspect
from collections.abc import Iterator

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.constructors import copy_of_default
from pragmatic_ddd.domain.invariants import check_invariants, has_invariants
from pragmatic_ddd.errors import BrokenRuleAggregateError
from pragmatic_ddd_sqlalchemy.session.consistency.data_sync import sync_before_write
from pragmatic_ddd_sqlalchemy.session.consistency.refused_flushes import flush_for_check
from pragmatic_ddd_sqlalchemy.session.consistency.rereading import reread_children
from pragmatic_ddd_sqlalchemy.session.consistency.root_changes import RootChanges
from pragmatic_ddd_sqlalchemy.session.consistency.root_locks import (
    load_changed_roots,
    note_changed_roots,
)
from pragmatic_ddd_sqlalchemy.session.consistency.versioning import touch
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    ChangedRoots,
    has_changed_column,
    loaded_parts,
)
from pragmatic_ddd_sqlalchemy.session.structure.hidden_rows import get_even_if_hidden
from pragmatic_ddd_sqlalchemy.session.tracking.aggregates import has_hook
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession


def prepare_check(session: Session, stack: FrameStack, resynced: set[object]) -> bool:
    """Bring the changed aggregates up to date, after a flush.

    Args:
        session: The session.
        stack: The state of its transaction.
        resynced: Collects the roots whose hook runs again. That happens only once, because a hook
            may itself add a child by its foreign key.

    Returns:
        Whether they are ready. If not, the caller must flush and call this again.
    """
    _reload_expunged(session, stack)
    if _touch_unwritten(session, stack):
        return False
    to_check = stack.top.parts[RootChanges].to_check
    roots = {state: root for state, root in to_check.items() if state.persistent}
    with session.no_autoflush:
        stale = reread_children(session, stack, roots)
        to_sync = [state for state in stale if has_hook(roots[state]) and state not in resynced]
        for state in to_sync:
            touch(roots[state])
    resynced.update(to_sync)
    return not to_sync


def check_invariants_at_commit(stack: FrameStack) -> None:
    """Reject this and every later commit of the transaction if an invariant is broken."""
    if not stack.top.parts[RootChanges].to_check and stack.unmapped is None:
        return
    try:
        _check_frame(stack)
    except BrokenRuleAggregateError as error:
        stack.rule_error = error
        raise


def check_savepoint(session: OutboxSession, stack: FrameStack) -> None:
    """Write and check what a joined command has changed, so that its caller gets the error."""
    work = session.outbox_work
    if work.has_invariants:
        _note_unflushed(session, stack)
        _touch_unwritten(session, stack)  # lock the roots before their children, as a commit does
    resynced: set[object] = set()
    is_ready = not (work.has_invariants or work.has_lists)
    while not is_ready:
        flush_for_check(session, stack)
        if work.ownership is not None and work.ownership.decide():
            continue
        if work.has_invariants:
            load_changed_roots(session, stack)
        is_ready = prepare_check(session, stack, resynced)
    _check_frame(stack)


def changed_in_dry_run(session: OutboxSession) -> list[AggregateRoot]:
    """Return the aggregates whose invariants a commit would check, without writing them."""
    stack = session.outbox_work.stack
    if stack is None:
        return []
    if session.outbox_work.has_invariants:
        _note_unflushed(session, stack)
        load_changed_roots(session, stack)
    new = [root for root in session.new if isinstance(root, AggregateRoot) and has_invariants(root)]
    deleted = session.deleted
    return [root for root in (*new, *_changed_in_frame(stack)) if root not in deleted]


def simulate_write(session: Session, aggregate: AggregateRoot) -> None:
    """For a dry run, call the hook and fill in the constant defaults that an INSERT would."""
    sync_before_write(session, aggregate)
    for state in loaded_parts(instance_state(aggregate)):
        for name, column in state.mapper.columns.items() if state.key is None else ():
            default = getattr(column, "default", None)
            if not isinstance(default, sa.ColumnDefault) or state.dict.get(name) is not None:
                continue
            if default.is_scalar:
                setattr(state.obj(), name, copy_of_default(default.arg))
            elif default.is_callable and (factory := inspect.unwrap(default.arg)) in {list, dict}:
                setattr(state.obj(), name, factory())


@contextlib.contextmanager
def _database_errors_unwrapped() -> Iterator[None]:
    """Keep a deadlock or a lost connection in an invariant's query retryable."""
    try:
        yield
    except TypeError as error:
        cause = error.__cause__
        if not isinstance(cause, DBAPIError):
            raise
        cause.add_note(str(error))
        raise cause from cause.__cause__


def _check_frame(stack: FrameStack) -> None:
    if aggregates := _changed_in_frame(stack):
        with _database_errors_unwrapped():
            check_invariants(*aggregates)


def _changed_in_frame(stack: FrameStack) -> list[AggregateRoot]:
    to_check = stack.top.parts[RootChanges].to_check
    mapped = [root for state, root in to_check.items() if state.persistent]
    return mapped if stack.unmapped is None else mapped + stack.unmapped.to_check()


def _note_unflushed(session: OutboxSession, stack: FrameStack) -> None:
    """Record the stored roots that have unflushed changes or new events."""
    if session.outbox_work.mutations.is_active:
        session.outbox_work.mutations.flag_all(session)
    found = ChangedRoots(session)
    with session.no_autoflush:  # this may load a foreign key
        found.add_unflushed()
    for root in filter(has_invariants, session.dirty):
        if has_changed_column(instance_state(root)):
            found.add(root)
    for state, mark in stack.top.marks.items():
        if stack.tracked[state].event_count > mark:
            found.add(stack.tracked[state].aggregate)
    note_changed_roots(stack, found.under_invariants())


def _touch_unwritten(session: Session, stack: FrameStack) -> bool:
    """Make the next flush lock the changed roots, and return whether any needs that."""
    deleted = session.deleted
    unwritten = [
        root
        for state, root in stack.top.parts[RootChanges].to_check.items()
        if state.persistent and root not in deleted and stack.write_of(state) is None
    ]
    with session.no_autoflush:  # this may load a version
        for root in unwritten:
            touch(root)
    return bool(unwritten)


def _reload_expunged(session: Session, stack: FrameStack) -> None:
    """Replace the roots that have left the session, because their flushed changes remain."""
    to_check = stack.top.parts[RootChanges].to_check
    for state in list(to_check):
        if state.session is session or state.was_deleted or state.key is None:
            continue
        del to_check[state]
        root = get_even_if_hidden(session, state.class_, state.identity or (), state.identity_token)
        if root is None:
            continue
        reloaded = instance_state(root)
        to_check[reloaded] = root
        if (write := stack.write_of(state)) is not None and stack.write_of(reloaded) is None:
            stack.note_write(reloaded, write)  # the row is locked already
