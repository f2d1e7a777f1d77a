"""Redirects the sessions of an engine to a test's own engine, or to its transaction."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any
from unittest import mock
from weakref import WeakSet

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd_sqlalchemy.connections.engine import root_engine
from pragmatic_ddd_sqlalchemy.handler_transaction.commit_savepoints import refuse_commit
from pragmatic_ddd_sqlalchemy.handler_transaction.transaction import _GUARD, IN_TEST_TRANSACTION
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import (
    SessionEvent,
    add_listener,
    remove_listener,
)


def sessions_joined_to(connection: sa.Connection) -> contextlib.AbstractContextManager[None]:
    """Make each session that would use the connection's engine use a savepoint on it instead."""
    return sessions_redirected(connection.engine, connection)


@attrs.frozen
class _Redirect:
    """Replaces a session's ``get_bind``. It may wrap another redirect."""

    session: Session
    get_bind: Callable[..., sa.Engine | sa.Connection]
    source: sa.Engine
    target: sa.Engine | sa.Connection

    def __call__(self, *args: object, **kwargs: object) -> sa.Engine | sa.Connection:
        bind = self.get_bind(*args, **kwargs)
        if not isinstance(bind, sa.Engine) or root_engine(bind) is not self.source:
            return bind
        if isinstance(self.target, sa.Connection):
            self.session.join_transaction_mode = "create_savepoint"
            self.session.info[IN_TEST_TRANSACTION] = True
        return self.target


@contextlib.contextmanager
def sessions_redirected(source: sa.Engine, target: sa.Engine | sa.Connection) -> Iterator[None]:
    """Make each session that would use an engine use the target instead.

    This replaces ``get_bind`` on the instances, because some classes ignore ``bind``, such as
    Flask-SQLAlchemy's.
    """
    redirected: WeakSet[Session] = WeakSet()

    def redirect(session: Session) -> None:
        if session not in redirected:
            get_bind = _Redirect(session, session.get_bind, root_engine(source), target)
            vars(session)["get_bind"] = get_bind
            redirected.add(session)

    def restore() -> None:
        for session in redirected:
            previous = vars(session).pop("get_bind").get_bind
            if isinstance(previous, _Redirect):
                vars(session)["get_bind"] = previous

    create = Session.__init__

    @functools.wraps(create)
    def create_redirected(session: Session, *args: Any, **kwargs: Any) -> None:  # noqa: ANN401
        create(session, *args, **kwargs)
        redirect(session)

    # The listeners reach sessions that exist already, such as a scoped one.
    listeners: dict[SessionEvent, Callable[..., None]] = {
        "after_transaction_create": lambda session, _: redirect(session),
        "do_orm_execute": lambda state: redirect(state.session),
    }
    with contextlib.ExitStack() as stack:
        stack.callback(restore)
        stack.enter_context(mock.patch.object(Session, "__init__", create_redirected))
        stack.enter_context(listening_to_sessions(listeners))
        yield


@contextlib.contextmanager
def listening_to_sessions(listeners: Mapping[SessionEvent, Callable[..., None]]) -> Iterator[None]:
    """Listen to these events of all sessions during a block."""
    with contextlib.ExitStack() as stack:
        for name, listener in listeners.items():
            add_listener(Session, name, listener)
            stack.callback(remove_listener, Session, name, listener)
        yield


@contextlib.contextmanager
def handler_commits_rejected() -> Iterator[None]:
    """Reject a handler's commit also where it would only release a savepoint."""
    rejected: list[object] = []  # a handler that catches the error still fails

    def check(session: Session) -> None:
        guard = session.info.get(_GUARD) if session.info.get(IN_TEST_TRANSACTION) else None
        if guard is None or session.in_nested_transaction():
            return
        if not guard.is_open or guard in rejected:
            rejected.append(guard)
            raise refuse_commit(
                "the handler must not commit: its changes are committed when the event is marked "
                "as handled"
            )

    with listening_to_sessions({"before_commit": check}):
        yield
