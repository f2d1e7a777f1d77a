"""``SessionScope``: gives each attempt of a handler its own scoped session."""

import contextlib
from collections.abc import Iterator
from typing import Any, TypeAlias

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, SessionTransaction, scoped_session
from sqlalchemy.util import ThreadLocalRegistry

from pragmatic_ddd.application.arguments import safe_repr
from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app.session_arguments import sync_session_of
from pragmatic_ddd_sqlalchemy.connections.rollbacks import check_committable, watch_errors
from pragmatic_ddd_sqlalchemy.errors import translated

ScopedSession: TypeAlias = scoped_session[Any] | async_scoped_session[Any]

_IN_ATTEMPT = "pragmatic_ddd.in_attempt"  # a key in ``Session.info``


@attrs.frozen
class SessionScope:
    """Middleware that manages a scoped session, such as Flask-SQLAlchemy's ``db.session``.

    Each attempt gets a new session, whose commits are real. The remaining changes are committed
    when the handler returns, and rolled back when it raises. If the handler takes a session, the
    scoped session is that one instead, and the handler must not commit it.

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


@contextlib.contextmanager
def installed(scoped: ScopedSession, session: Session | AsyncSession) -> Iterator[None]:
    """Make a session the scoped one for a block."""
    registry = scoped.registry
    previous = registry() if registry.has() else None  # a test's, or an outer middleware's
    if previous is not None and _IN_ATTEMPT in previous.info:
        raise UnitOfWorkError(
            "two running handlers would share one scoped session: give it a scopefunc that "
            "distinguishes them, such as asyncio.current_task"
        )
    session.info[_IN_ATTEMPT] = True
    registry.set(session)
    try:
        yield
    finally:
        last = current_session(scoped)
        registry.clear()
        if previous is not None:
            registry.set(previous)
        if last is not None and last is not sync_session_of(session):  # after remove()
            last.close()


@contextlib.contextmanager
def new_scoped_session(scoped: ScopedSession) -> Iterator[Session | AsyncSession]:
    """Install a new session, and commit it unless the block fails. If async, use a greenlet."""
    session = scoped.session_factory()
    connections: dict[sa.Engine, sa.Connection] = {}

    def watch(_session: Session, _transaction: object, connection: sa.Connection) -> None:
        connections[connection.engine] = connection
        watch_errors(connection.dialect)

    with sync_session_of(session) as sync_session, installed(scoped, session):
        sa.event.listen(sync_session, "after_begin", watch)
        yield session
        if (call := current_call.get()) is not None:
            call.check()  # after a timeout, the next attempt may be running already
        # If the handler has caught a database error, COMMIT could succeed and store nothing.
        for connection in connections.values():
            if connection.in_transaction():
                with translated(connection):
                    check_committable(connection)
        last = current_session(scoped)  # the handler may have called remove()
        if last is not None and (last.autobegin or last.in_transaction()):
            last.commit()


@contextlib.contextmanager
def adopting_transaction(session: Session) -> Iterator[None]:
    """Make a task's first ``begin()`` return the transaction that middleware has already begun."""
    unclaimed = session.get_transaction()
    begin_new = session.begin

    def begin(nested: bool = False) -> SessionTransaction:  # noqa: FBT001, FBT002  # Session.begin's signature
        nonlocal unclaimed
        current = session.get_transaction()
        if nested or current is None or current is not unclaimed:
            return begin_new(nested=nested)
        unclaimed = None
        return current

    vars(session)["begin"] = begin
    try:
        yield
    finally:
        del vars(session)["begin"]


def current_session(scoped: ScopedSession | None) -> Session | None:
    """Return the sync session of the current scope, without creating one."""
    with contextlib.suppress(Exception):  # outside its scope, a scopefunc may raise anything
        if scoped is not None and scoped.registry.has():
            return sync_session_of(scoped)
    return None


def is_thread_local(scoped: ScopedSession) -> bool:
    """Return whether all tasks of an event loop would share one session."""
    return isinstance(scoped.registry, ThreadLocalRegistry)
