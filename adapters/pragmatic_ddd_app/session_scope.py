"""``SessionScope``: gives each attempt of a handler its own scoped session."""

import contextlib
import functools
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, SessionTransaction, scoped_session
from sqlalchemy.util import ThreadLocalRegistry

from pragmatic_ddd.application.durable.calls import HandlerCall, current_call
from pragmatic_ddd.application.inputs.arguments import safe_repr
from pragmatic_ddd.errors import InboxUnavailableError, UnitOfWorkError
from pragmatic_ddd_app.closed_sessions import listen_for_closed_sessions
from pragmatic_ddd_app.session_arguments import sync_session_of
from pragmatic_ddd_sqlalchemy.connections.engine import is_autocommit
from pragmatic_ddd_sqlalchemy.connections.rollbacks import watch_errors
from pragmatic_ddd_sqlalchemy.errors import (
    is_too_many_connections,
    translated,
    unconfirmed_commit_reported,
)
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener, remove_listener
from pragmatic_ddd_sqlalchemy.instrumentation.methods import override_methods
from pragmatic_ddd_sqlalchemy.session.lost_events.connection_commits import (
    check_after_call,
    guard_connection_commit,
)
from pragmatic_ddd_sqlalchemy.session.lost_events.unstored import OWNED_BY_HANDLER

type ScopedSession = scoped_session[Any] | async_scoped_session[Any]

_IN_ATTEMPT = "pragmatic_ddd.in_attempt"  # a key in ``Session.info``

_current: ContextVar[_Attempt | None] = ContextVar("session_scope", default=None)


@attrs.frozen
class SessionScope:
    """Middleware that manages a scoped session, such as Flask-SQLAlchemy's ``db.session``.

    Each attempt gets a new session, whose commits are real. The remaining changes are committed
    when the handler returns, and rolled back when it raises. If the handler takes a session, the
    scoped session is that one instead, and the handler must not commit it. After a timeout or a
    skip, every commit raises. Closing or removing the session with uncommitted writes fails the
    attempt.

    A handler can have one ``SessionScope``, which runs inside ordinary middleware wherever it is
    listed. To call ``app.execute``, the handler needs a session parameter. Async handlers cannot
    use a thread-local session, because they would share it. After a timeout, a session with real
    commits keeps its locks until the handler ends; use ``app.session()`` to record the timeout.

    Attributes:
        scoped: A ``scoped_session`` or an ``async_scoped_session``.
    """

    scoped: scoped_session[Any] | async_scoped_session[Any] = attrs.field()

    @scoped.validator
    def _check_scoped(self, _: object, scoped: object) -> None:
        if not isinstance(scoped, scoped_session | async_scoped_session):
            raise TypeError(
                "SessionScope takes a scoped_session or an async_scoped_session, such as "
                f"db.session, got {safe_repr(type(scoped))}"
            )

    def __attrs_post_init__(self) -> None:
        _listen_to_sessions()
        listen_for_closed_sessions()


@attrs.frozen(eq=False)
class _Attempt:
    """Watches the connections of the scoped sessions of one attempt."""

    scoped: ScopedSession
    call: HandlerCall | None = attrs.Factory(current_call.get)
    connections: dict[sa.Engine, sa.Connection] = attrs.Factory(dict)
    listeners: contextlib.ExitStack = attrs.Factory(contextlib.ExitStack)

    def watch(self, connection: sa.Connection) -> None:
        self.connections[connection.engine] = connection
        watch_errors(connection.dialect)
        transaction = connection.get_transaction()
        call = self.call
        if call is None or transaction is None:
            return
        # Not before the flush, which may wait for a lock until the retry has committed.
        guard_connection_commit(transaction, call.check)
        if is_autocommit(connection):  # each statement is a commit

            def check(*_: object) -> None:
                call.check()

            add_listener(connection, "before_cursor_execute", check)
            self.listeners.callback(remove_listener, connection, "before_cursor_execute", check)


@functools.cache
def _listen_to_sessions() -> None:
    """Listen on the class, because ``remove()`` or a nested scope gives the task a new session."""
    add_listener(Session, "after_begin", _after_begin)


def _after_begin(session: Session, begun: SessionTransaction, connection: sa.Connection) -> None:
    attempt = session.info.get(_IN_ATTEMPT)
    if attempt is None and (running := _current.get()) is not None:
        attempt = running if session is current_session(running.scoped) else None
    # The transaction of a handler's own session has its own checks.
    if attempt is not None and begun.parent is None and OWNED_BY_HANDLER not in session.info:
        attempt.watch(connection)


@contextlib.contextmanager
def installed(scoped: ScopedSession, session: Session | AsyncSession) -> Iterator[_Attempt]:
    """Make a session the scoped one for a block."""
    registry = scoped.registry
    previous = registry() if registry.has() else None  # a test's, or an outer middleware's
    if previous is not None and _IN_ATTEMPT in previous.info:
        raise UnitOfWorkError(
            "two running handlers would share one scoped session: give it a scopefunc that "
            "distinguishes them, such as asyncio.current_task"
        )
    attempt = _Attempt(scoped)
    session.info[_IN_ATTEMPT] = attempt
    registry.set(session)
    outer_attempt = _current.get()
    _current.set(attempt)
    try:
        yield attempt
    finally:
        _current.set(outer_attempt)
        attempt.listeners.close()
        last = current_session(scoped)
        registry.clear()
        if previous is not None:
            registry.set(previous)
        if last is not None and last is not sync_session_of(session):  # after remove()
            last.close()


@contextlib.contextmanager
def new_scoped_session(
    scoped: ScopedSession, session: Session | AsyncSession
) -> Iterator[Session | AsyncSession]:
    """Install a new session, and commit it unless the block fails. If async, use a greenlet."""
    with sync_session_of(session), installed(scoped, session) as attempt, _refusal_as_outage():
        yield session
        if attempt.call is not None:
            attempt.call.check()  # a flush could wait for the locks of the next attempt
        # If the handler has caught a database error, COMMIT could succeed and store nothing.
        for connection in attempt.connections.values():
            if connection.in_transaction():
                with translated(connection):
                    check_after_call(connection)
        last = current_session(scoped)  # the handler may have called remove()
        if last is not None and (last.autobegin or last.in_transaction()):
            with unconfirmed_commit_reported():
                last.commit()


@contextlib.contextmanager
def _refusal_as_outage() -> Iterator[None]:
    """Use no attempt if the server has no free connection, as when the pool has none."""
    try:
        yield
    except Exception as error:
        if not is_too_many_connections(error):
            raise
        raise InboxUnavailableError(
            "the database has no free connection: raise its limit, lower the concurrency, or take "
            "the session as a parameter, which waits for one"
        ) from error


@contextlib.contextmanager
def adopting_transaction(session: Session) -> Iterator[None]:
    """Make a task's first ``begin()`` return the transaction that middleware has already begun."""
    adoptable = session.get_transaction()
    begin_new = session.begin

    def begin(nested: bool = False) -> SessionTransaction:  # noqa: FBT001, FBT002  # Session.begin's signature
        nonlocal adoptable
        current = session.get_transaction()
        if nested or current is None or current is not adoptable:
            return begin_new(nested=nested)
        adoptable = None
        return current

    restore_methods = override_methods(session, {"begin": begin})
    try:
        yield
    finally:
        restore_methods()


def current_session(scoped: ScopedSession | None) -> Session | None:
    """Return the sync session of the current scope, without creating one."""
    with contextlib.suppress(Exception):  # outside its scope, a scopefunc may raise anything
        if scoped is not None and scoped.registry.has():
            return sync_session_of(scoped)
    return None


def is_managed(scoped: ScopedSession) -> bool:
    """Return whether the caller is inside the ``SessionScope`` of a scoped session."""
    attempt = _current.get()
    return attempt is not None and attempt.scoped is scoped


def is_thread_local(scoped: ScopedSession) -> bool:
    """Return whether all tasks of an event loop would share one session."""
    return isinstance(scoped.registry, ThreadLocalRegistry)
