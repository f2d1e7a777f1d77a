"""The SQLAlchemy session listeners that drive the outbox.

Each step of a session triggers one action::

    load, add                     observe the aggregate
    it collects an event          pin it to the transaction
    before_flush                  repair lists, find changed roots, call their hooks, force writes
    before_commit                 flush, check lists and invariants, then insert the outbox rows
    after_commit                  remove stored events from the aggregates (no SQL allowed)
    after_transaction_end         notify the eager publisher, or discard rolled-back events

``before_commit`` and ``after_commit`` also fire when a savepoint is released, and ``before_commit``
does not indicate which of the open transactions is committing. Closing a session fires neither of
them, nor ``after_rollback``. Only ``after_transaction_end`` always fires.

A session's listeners run for objects of every class. Loads are therefore reported by the mappers of
roots and children, and a session listens for detached objects only once it needs to.
"""

import functools
from collections.abc import Callable

from sqlalchemy import Connection
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session, SessionTransaction, UOWTransaction
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import OutboxStoreError, UnitOfWorkError
from pragmatic_ddd_sqlalchemy.errors import InsertDisconnectedError
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import SessionEvent, add_listener
from pragmatic_ddd_sqlalchemy.session.consistency.data_sync import (
    drop_hook_events,
    sync_before_flush,
)
from pragmatic_ddd_sqlalchemy.session.consistency.rereading import note_written_columns
from pragmatic_ddd_sqlalchemy.session.consistency.root_locks import (
    keep_loaded_versions,
    note_changed_by_unit,
    note_changed_roots,
    touch_before_cascade,
    touch_changed_roots,
)
from pragmatic_ddd_sqlalchemy.session.consistency.versioning import (
    restore_version,
    touch,
    track_writes,
    version_key,
)
from pragmatic_ddd_sqlalchemy.session.in_place.mutations import (
    flag_possible_changes,
    track_mutations,
)
from pragmatic_ddd_sqlalchemy.session.lost_events.commit_checks import track_connection, track_end
from pragmatic_ddd_sqlalchemy.session.lost_events.shared_engines import warn_if_shared
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.structure.children import ChangedRoots
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession
from pragmatic_ddd_sqlalchemy.session.tracking.work import note_detached


def listen(sessions: type[Session], *, only: type[OutboxSession] | None = None) -> None:
    """Register the listeners on a session class.

    Args:
        sessions: The class.
        only: Restricts the listeners to sessions of this class. Each of them also needs
            ``listen_to_commits``.
    """
    track_writes()
    track_mutations()
    listeners: dict[SessionEvent, Callable[..., None]] = {
        "after_attach": _attach,
        "deleted_to_detached": note_detached,
        "pending_to_transient": _become_new,
        "persistent_to_transient": _become_new,
        "after_transaction_create": _begin,
        "after_begin": _use_connection,
        "before_flush": _before_flush,
        "after_flush": _after_flush,
        "before_commit": _write,
        "after_commit": _note_commit,
        "after_transaction_end": _end,
    }
    if only is not None:
        del listeners["before_commit"]
    for name, listener in listeners.items():
        call = listener if only is None else functools.partial(_call_for, only, listener)
        # after_commit runs first, so that a failing listener cannot hide the commit.
        add_listener(sessions, name, call, insert=name == "after_commit")


def listen_to_commits(session: OutboxSession) -> None:
    """Store one session's events after its class's listeners, which may raise more."""
    add_listener(session, "before_commit", _write)


def _call_for(kind: type, listener: Callable[..., None], session: Session, *args: object) -> None:
    if isinstance(session, kind):
        listener(session, *args)


def _before_flush(session: OutboxSession, context: UOWTransaction, _instances: object) -> None:
    work = session.outbox_work
    stack = work.stack
    is_locking = work.held is not None or work.has_invariants
    ownership = work.ownership
    if work.has_hooks or is_locking:
        found = _repair(session)
        if stack is not None and is_locking:
            note_changed_roots(stack, found.under_invariants() if work.held is None else found)
            if work.has_handler and work.has_unit:
                note_changed_by_unit(stack, found)
            if work.has_lists:
                touch_before_cascade(session, stack)
            if stack.is_touched:  # this flush belongs to the commit
                touch_changed_roots(session, stack)
        if work.has_hooks:
            sync_before_flush(session, found)
            if ownership is not None:
                ownership.repair()  # a hook may have changed a list
    if work.stack is not None:  # a hook may have begun the transaction
        work.attachment.writer.before_flush(session, work.stack)
    if ownership is not None:
        ownership.prepare_deletions(context)


def _repair(session: OutboxSession) -> ChangedRoots:
    """Make the rows of children follow their lists, and return the roots that have changed."""
    found = ChangedRoots(session)
    ownership = session.outbox_work.ownership
    if ownership is not None:
        for child in ownership.repair():
            found.add(child)  # its former parent may not know that it has left
        for state in ownership.deletions.restoring:
            flag_possible_changes(instance := state.obj())  # nothing compares a deleted object
            if isinstance(instance, AggregateRoot) and version_key(state.mapper) is not None:
                touch(instance)  # its deletion has used the next version
    found.add_unflushed()
    return found


def _write(session: OutboxSession) -> None:
    stack = session.outbox_work.stack
    if stack is None:
        return
    if session.in_nested_transaction():
        # This is either a savepoint release or the outermost commit, which first releases all
        # open savepoints. ``_end`` finds out which.
        if session.outbox_work.mutations.is_active or session.outbox_work.ownership is not None:
            session.flush()  # SQLAlchemy skips it if all changes were made in place
        stack.begin_commit()
    else:
        _store_events(session, stack)


def _store_events(session: OutboxSession, stack: FrameStack) -> None:
    if stack.is_sealed:  # commit() is called again after a later listener has failed
        return
    if stack.is_inserting:
        raise UnitOfWorkError(
            "an earlier commit() was interrupted while inserting the events, so they could "
            "be stored twice: roll back and repeat the transaction"
        )
    if session.outbox_work.mutations.is_active:
        session.outbox_work.mutations.flag_all(session, stack)
    try:
        session.outbox_work.attachment.writer.write(session, stack)
    except OutboxStoreError as error:
        stack.is_inserting = False
        cause = error.__cause__
        if error.retryable and isinstance(cause, OperationalError) and cause.connection_invalidated:
            # Without the parameters, which contain the payloads.
            raise InsertDisconnectedError(
                cause.statement, None, cause.orig or cause, connection_invalidated=True
            ) from cause
        raise
    finally:
        session.outbox_work.dismiss_unstored()  # if the commit fails, its error says so
    if session.outbox_engine is not None and stack.stored:
        warn_if_shared(session.outbox_engine, session.outbox_work.attachment.table)


def _end(session: OutboxSession, transaction: SessionTransaction) -> None:
    work = session.outbox_work
    is_rolled_back = work.stack is not None and not work.stack.is_committed
    stack = work.end(transaction)
    if stack is None:
        if work.stack is not None and transaction.nested:
            if is_rolled_back and (ownership := work.ownership_for(session)):
                ownership.roll_back_savepoint()
            work.mutations.end_savepoint(session, transaction, is_rolled_back=is_rolled_back)
            if is_rolled_back:
                keep_loaded_versions(work.stack)
        if work.stack is not None and work.stack.resume_commit():
            _store_events(session, work.stack)
        return
    track_end(stack)
    if not stack.is_committed:
        stack.drop_events()
    writer = work.attachment.writer
    work.when_ended(lambda: writer.finish(stack))


def _begin(session: OutboxSession, transaction: SessionTransaction) -> None:
    session.outbox_work.begin(session, transaction)
    if transaction.nested:
        session.outbox_work.mutations.begin_savepoint(session, transaction)


def _use_connection(session: OutboxSession, _: SessionTransaction, connection: Connection) -> None:
    stack = session.outbox_work.stack
    if stack is not None:
        track_connection(stack, connection)


def _after_flush(session: OutboxSession, _context: object) -> None:
    stack = session.outbox_work.stack
    if stack is not None:
        stack.has_flushed = True
        if session.outbox_work.has_invariants:
            note_written_columns(session, stack)
        if not stack.is_touched:  # during a commit, the writer updates it
            stack.update_status()


def _attach(session: OutboxSession, instance: object) -> None:
    if session.outbox_work.has_unit:
        session.outbox_work.note_attached(instance)
    session.outbox_work.enter(session, instance)


def _become_new(session: OutboxSession, instance: object) -> None:
    if session.outbox_work.mutations.is_active:
        session.outbox_work.mutations.leave(instance)
    if isinstance(instance, AggregateRoot):
        work, state = session.outbox_work, instance_state(instance)
        work.become_new(instance)
        drop_hook_events(work, instance)
        if work.versions_before and state in work.versions_before:
            restore_version(instance, work.versions_before.pop(state))


def _note_commit(session: OutboxSession) -> None:
    stack = session.outbox_work.stack
    if stack is not None:
        stack.note_commit()
