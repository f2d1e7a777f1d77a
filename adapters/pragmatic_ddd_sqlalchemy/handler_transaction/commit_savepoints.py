"""Lets a handler call code that commits, without ending the transaction that marks its event.

The handler always runs in a savepoint::

    mark, SAVEPOINT ──▶ commit(): RELEASE, SAVEPOINT ──▶ rollback(): ROLLBACK TO, SAVEPOINT ──▶ ...

The session itself stays bound to its engine and commits once, after the handler has returned. Its
events therefore take the eager path, which those of a session bound to a connection cannot.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Self

import attrs
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.handler_transaction.commit_warnings import OWN_SESSION_ADVICE
from pragmatic_ddd_sqlalchemy.instrumentation.methods import override_methods
from pragmatic_ddd_sqlalchemy.session.consistency.root_locks import (
    keep_loaded_versions,
    note_current_versions,
)
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession

# A key in ``Session.info``: the ``CommitWarnings`` of a subscriber with ``allow_commit=True``.
ALLOW_COMMIT = "pragmatic_ddd.allow_commit"
ALLOW_COMMIT_ADVICE = f"{OWN_SESSION_ADVICE}. Use allow_commit=True only for short CRUD helpers"


def refuse_commit(problem: str) -> UnitOfWorkError:
    """Return the error for a handler's commit, and keep its delivery from being retried."""
    error = UnitOfWorkError(f"{problem}. {ALLOW_COMMIT_ADVICE}")
    if (call := current_call.get()) is not None:
        call.transaction.note_refused_commit(error)
    return error


@contextlib.contextmanager
def commits_as_savepoints(session: Session) -> Iterator[None]:
    """Make ``begin``, ``commit`` and ``rollback`` act on savepoints, if the session allows it.

    The last savepoint stays open, and the session's real commit releases it.
    """
    if not session.info.get(ALLOW_COMMIT):
        yield
        return
    savepoints = _Savepoints(session, session.get_transaction(), session.begin)
    savepoints.open()
    restore_methods = override_methods(
        session,
        {"begin": savepoints.begin, "commit": savepoints.commit, "rollback": savepoints.rollback},
    )
    try:
        with savepoints.until_return:
            yield
            savepoints.check_not_ended()
    finally:
        restore_methods()


@attrs.define(eq=False)
class _Savepoints:
    """The transaction as the handler sees it. It is also the result of ``session.begin()``."""

    session: Session
    root: SessionTransaction | None
    begin_in_session: Callable[..., SessionTransaction]
    nested: bool = False  # AsyncSession expects this attribute of a transaction
    until_return: contextlib.ExitStack = attrs.Factory(contextlib.ExitStack)
    _has_savepoint: bool = False
    _has_committed: bool = False

    @property
    def is_active(self) -> bool:
        return self.session.is_active

    def open(self) -> None:
        """Begin a savepoint. SQLAlchemy sends it together with the next statement."""
        self._has_savepoint = False
        # Inside ``with session.begin_nested()`` whose savepoint has ended, none can begin.
        with contextlib.suppress(InvalidRequestError):
            # The class's method does not count as the first use of the session.
            type(self.session).begin(self.session, nested=True)
            self._has_savepoint = True

    def begin(self, nested: bool = False) -> SessionTransaction | Self:  # noqa: FBT001, FBT002  # Session.begin's signature
        if nested:
            return self.begin_in_session(nested=True)
        self._release()  # a failure of the new block must not undo what precedes it
        self.open()
        return self

    def commit(self) -> None:
        self._release()
        if not self._has_committed:
            self._has_committed = True
            self.until_return.enter_context(self.session.info[ALLOW_COMMIT].after_first_commit())
        if self.session.expire_on_commit:
            self._expire_all()
        self.open()

    def rollback(self) -> None:
        self.check_not_ended()
        if not self._has_savepoint:
            type(self.session).rollback(self.session)
            raise UnitOfWorkError(
                "the handler cannot roll back after a commit or rollback inside "
                "`with session.begin_nested()`: move that call out of the block"
            )
        # Innermost first, or SQLAlchemy would keep the objects that an inner savepoint has added.
        while (savepoint := self.session.get_nested_transaction()) is not None:
            savepoint.rollback()
        self._expire_all()
        self.open()

    def check_not_ended(self) -> None:
        if self.session.get_transaction() is not self.root:
            raise UnitOfWorkError(
                "the handler has ended the transaction in which the event is marked: even with "
                "allow_commit=True, it must not close its session"
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self.rollback()
            return
        try:
            self.commit()
        except BaseException:
            self.rollback()
            raise

    def _release(self) -> None:
        self.check_not_ended()
        session = self.session
        stack = self._stack()
        if isinstance(session, OutboxSession) and stack is not None:
            # Write the aggregates that have only raised events. They may be expunged next.
            session.outbox_work.attachment.writer.before_flush(session, stack)
        session.flush()
        while (savepoint := session.get_nested_transaction()) is not None:
            savepoint.commit()
        if stack is not None:
            stack.note_handler_commit()

    def _expire_all(self) -> None:
        """Expire what a real commit or rollback would."""
        stack = self._stack()
        if stack is not None:
            note_current_versions(stack)
        self.session.expire_all()
        if stack is not None:
            keep_loaded_versions(stack)

    def _stack(self) -> FrameStack | None:
        return self.session.outbox_work.stack if isinstance(self.session, OutboxSession) else None
