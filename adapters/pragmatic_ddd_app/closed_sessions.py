"""Fails a handler that has closed the session of its ``SessionScope`` with uncommitted writes.

``remove()`` closes that session, and so does leaving a Flask application context. Both often run
in a ``finally`` clause, so the error is raised later, where it hides no other exception.
"""

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar

import attrs
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app.uncommitted_writes import UncommittedWrites
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener, remove_listener
from pragmatic_ddd_sqlalchemy.instrumentation.methods import override_methods
from pragmatic_ddd_sqlalchemy.session.lost_events import watcher

_current: ContextVar[_Scope | None] = ContextVar("closed_sessions", default=None)


@contextlib.contextmanager
def rejecting_lost_writes(find_session: Callable[[], Session | None]) -> Iterator[None]:
    """Raise ``UnitOfWorkError`` at the next commit or the end, once writes have been discarded.

    Args:
        find_session: Returns the current scoped session, which the handler can replace.
    """
    with contextlib.ExitStack() as cleanup:
        scope = _Scope(find_session, cleanup)
        cleanup.callback(_current.reset, _current.set(scope))
        cleanup.callback(scope.close)
        yield
        scope.check()


@attrs.define(eq=False)
class _Scope:
    _find_session: Callable[[], Session | None]
    _cleanup: contextlib.ExitStack
    _writes: dict[Session, UncommittedWrites] = attrs.Factory(dict)
    _has_lost_writes: bool = False
    _is_closed: bool = False  # a task that the handler has started may outlive it

    def note_begin(self, session: Session) -> None:
        if self._is_closed or session is not self._find_session():
            return
        if session not in self._writes:
            close = functools.partial(self._close_session, session, session.close)
            self._cleanup.callback(override_methods(session, {"close": close}))
            add_listener(session, "before_commit", self.check)
            self._cleanup.callback(remove_listener, session, "before_commit", self.check)
        self._writes[session] = UncommittedWrites()

    def note_end(self, session: Session) -> None:
        if (writes := self._writes.get(session)) is not None:
            writes.close()

    def writes_of(self, session: Session) -> UncommittedWrites | None:
        return self._writes.get(session)

    def check(self, *_: object) -> None:
        if self._has_lost_writes:
            raise UnitOfWorkError(
                "the handler closed the session of SessionScope with uncommitted writes, as "
                "remove() and the end of a Flask app_context() do: call commit() or rollback() "
                "first, or leave the session to SessionScope"
            )

    def close(self) -> None:
        self._is_closed = True
        for writes in self._writes.values():
            writes.close()
        self._writes.clear()

    def _close_session(self, session: Session, close: Callable[[], None]) -> None:
        # Closing is a usual way to roll back after an error.
        if sys.exception() is None and session.is_active:
            self._has_lost_writes |= self._writes[session].need_commit(session)
        close()


@functools.cache
def listen_for_closed_sessions() -> None:
    """Watch all sessions, because the scope creates a new one after ``remove()``."""
    watcher.on_begin(_current_scope, _Scope.note_begin)
    watcher.on_connect(_watched_writes, UncommittedWrites.watch)
    watcher.on_end(_current_scope, _Scope.note_end)


def _current_scope(_session: Session) -> _Scope | None:
    return _current.get()


def _watched_writes(session: Session) -> UncommittedWrites | None:
    scope = _current.get()
    return None if scope is None else scope.writes_of(session)
