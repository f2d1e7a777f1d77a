"""A unit of work inside the caller's transaction, so that a command can join a handler."""

import contextlib
from types import TracebackType
from typing import Any, Self, cast

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import SQLAlchemyError, UnboundExecutionError
from sqlalchemy.orm import SessionTransaction, attributes

from pragmatic_ddd.domain.pending import forget_operations
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.errors import conflicts_translated, is_retryable_conflict, translated
from pragmatic_ddd_sqlalchemy.session.commit.left_out import require_changed
from pragmatic_ddd_sqlalchemy.session.consistency.data_sync import HookCalls
from pragmatic_ddd_sqlalchemy.session.consistency.invariants import check_savepoint
from pragmatic_ddd_sqlalchemy.session.consistency.stored_state import StoredStates
from pragmatic_ddd_sqlalchemy.session.consistency.versioning import version_key
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack, Operations
from pragmatic_ddd_sqlalchemy.session.structure.loading import load_whole
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession
from pragmatic_ddd_sqlalchemy.unit_of_work import SqlAlchemyUnitOfWork


@attrs.define(eq=False)
class JoinedUnitOfWork(SqlAlchemyUnitOfWork):
    """Runs its ``with`` block in a savepoint. The session's owner commits and closes the session.

    ``stored_state`` returns the state at the start of the block, including earlier commands.

    Attributes:
        owner: The unit of work that owns the session, if any.
    """

    owner: SqlAlchemyUnitOfWork | None = None
    _had_unit: bool = attrs.field(init=False)
    _savepoint: SessionTransaction = attrs.field(init=False, repr=False)
    _locked: sa.Connection | None = attrs.field(default=None, init=False, repr=False)
    _stack: FrameStack = attrs.field(init=False, repr=False)
    _outer: tuple[int, bool] = attrs.field(init=False, repr=False)
    _loaded: list[tuple[object, dict[str, Any]]] = attrs.field(init=False, repr=False)
    _synced: set[State] = attrs.field(init=False, repr=False)
    _operations: Operations = attrs.field(init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        if self.owner is not None:
            self.owner._check_open()  # noqa: SLF001  # of the base class
        self._had_unit = (
            isinstance(self.session, OutboxSession) and self.session.outbox_work.protection.has_unit
        )
        super().__attrs_post_init__()

    @property
    def is_owned_by_handler(self) -> bool:
        return False

    def __enter__(self) -> Self:
        self._check_may_end("use its unit of work in a with statement")
        try:
            if self._work.stack is not None:
                self._work.stack.check_new_rules()  # the command would clear the owner's violations
            with translated(), conflicts_translated():
                self._begin_savepoint()
        except BaseException:
            self._end()
            raise
        stack = self._stack = self._work.stack or FrameStack()
        self._outer = stack.first_frame, stack.has_flushed
        stack.first_frame, stack.has_flushed = len(stack.frames) - 1, False
        stack.parts[StoredStates].clear()
        # No event precedes the expiry of an attribute, so this cannot wait for a failure.
        self._loaded = [(instance, dict(instance.__dict__)) for instance in self.session]
        self._operations = stack.operations()
        self._synced = set(self._work.transaction_parts[HookCalls].synced)
        self._untracked.start()
        return self

    def commit(self) -> None:
        self._start_commit()
        with translated(), conflicts_translated():
            self._save_registered()
            require_changed(self.session, self._untracked)
            check_savepoint(cast("OutboxSession", self.session), self._stack)
            self._savepoint.commit()
        self._registered.finish()
        for aggregate, _ in self._registered.to_save():
            forget_operations(aggregate)  # or the next command's events would inherit them
        self._is_saved = True
        self._end()
        for aggregate in self._returned:
            with translated(), conflicts_translated():
                load_whole(self.session, aggregate)

    def rollback(self) -> None:
        self._check_may_end("roll back")
        if not self._has_ended:
            self._end()
            self._dismiss_registered()
            if self.session.get_nested_transaction() is self._savepoint:
                with translated(), conflicts_translated():
                    self._savepoint.rollback()
                    if self._locked is not None:  # the owner has written nothing
                        transactions_of(self._locked.dialect).release_write_lock(self._locked)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._report_untracked()
        stack = self._stack
        stack.first_frame, had_flushed = self._outer
        stack.has_flushed |= had_flushed
        stack.parts[StoredStates].clear()
        try:
            self.rollback()
        finally:
            self._registered.undo()
        if self._is_saved:
            return
        # The rollback has undone what the other hooks did.
        self._work.transaction_parts[HookCalls].synced &= self._synced
        stack.reset_operations(self._operations)
        if error is None:
            with translated(), conflicts_translated():
                self._reload()
        elif isinstance(error, Exception) and not is_retryable_conflict(error):
            # After a conflict, a retry needs the new version. The database may be gone.
            with contextlib.suppress(SQLAlchemyError, OSError):
                self._reload()

    def _begin_savepoint(self) -> None:
        """On SQLite, lock first: a savepoint that has read cannot wait for another writer."""
        connection = None
        with contextlib.suppress(UnboundExecutionError):  # the commit of an event reports that
            bind = self.session.get_bind(clause=sa.update(self._work.attachment.table))
            if transactions_of(bind.dialect).locks_at_first_write(bind.dialect):
                connection = self.session.connection(bind_arguments={"bind": bind})
        # This flushes the owner's changes. SAVEPOINT is sent only before the next statement.
        self._savepoint = self.session.begin_nested()
        try:
            if connection is not None:
                rules = transactions_of(connection.dialect)
                self._locked = connection if rules.begin_with_write_lock(connection) else None
        except BaseException:
            self._savepoint.rollback()
            raise

    def _end(self) -> None:
        self._has_ended = True
        if not self._had_unit:
            self._work.protection.end_unit()

    def _reload(self) -> None:
        """Load what the rollback has expired, because async code cannot load it lazily."""
        for instance, before in self._loaded:
            state = attributes.instance_state(instance)
            if state.persistent and (names := state.unloaded & before.keys()):
                self.session.refresh(instance, names)
                # Keep the version that the owner read, so that a concurrent update is detected.
                if (key := version_key(state.mapper)) is not None and key in names:
                    attributes.set_committed_value(instance, key, before[key])
