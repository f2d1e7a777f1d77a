"""Redirects the sessions of an engine to the connection of a test's transaction."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock
from weakref import WeakSet

import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.connections.engine import root_engine
from pragmatic_ddd_sqlalchemy.inbox.handler_transaction import _GUARD, IN_TEST_TRANSACTION


@contextlib.contextmanager
def sessions_joined_to(connection: sa.Connection) -> Iterator[None]:
    """Make each session that would use the connection's engine use a savepoint on it instead.

    This replaces ``get_bind`` on the instances, because some classes ignore ``bind``, such as
    Flask-SQLAlchemy's.
    """
    engine = root_engine(connection.engine)
    redirected: WeakSet[Session] = WeakSet()

    def redirect(session: Session) -> None:
        if session in redirected:
            return
        get_bind = session.get_bind

        def joined(*args: Any, **kwargs: Any) -> sa.Engine | sa.Connection:  # noqa: ANN401
            bind = get_bind(*args, **kwargs)
            if not isinstance(bind, sa.Engine) or root_engine(bind) is not engine:
                return bind
            session.join_transaction_mode = "create_savepoint"
            session.info[IN_TEST_TRANSACTION] = True
            return connection

        vars(session)["get_bind"] = joined
        redirected.add(session)

    def restore() -> None:
        for session in redirected:
            del vars(session)["get_bind"]

    create = Session.__init__

    @functools.wraps(create)
    def create_redirected(session: Session, *args: Any, **kwargs: Any) -> None:  # noqa: ANN401
        create(session, *args, **kwargs)
        redirect(session)

    # The listeners reach sessions that exist already, such as a scoped one.
    listeners: dict[str, Callable[..., None]] = {
        "after_transaction_create": lambda session, _: redirect(session),
        "do_orm_execute": lambda state: redirect(state.session),
    }
    with contextlib.ExitStack() as stack:
        stack.callback(restore)
        stack.enter_context(mock.patch.object(Session, "__init__", create_redirected))
        for name, listener in listeners.items():
            sa.event.listen(Session, name, listener)
            stack.callback(sa.event.remove, Session, name, listener)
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
            raise UnitOfWorkError(
                "the handler must not commit: its changes are committed when the event is marked "
                "as handled"
            )

    sa.event.listen(Session, "before_commit", check)
    try:
        yield
    finally:
        sa.event.remove(Session, "before_commit", check)
