"""Finds the session and the outbox behind an argument that is a session or a unit of work."""

from typing import Any, cast

from sqlalchemy.ext.asyncio import (
    AsyncSession,
    async_scoped_session,
)
from sqlalchemy.orm import Session, scoped_session

from pragmatic_ddd.application.inputs.arguments import safe_repr
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd.ports import IUnitOfWork, OutboxMessage
from pragmatic_ddd_app.async_unit_of_work import AsyncUnitOfWork
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutbox
from pragmatic_ddd_sqlalchemy.session.commit.attachment import adopt_idle
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession

type AnySession = Session | AsyncSession | scoped_session[Any] | async_scoped_session[Any]
type SessionOrUnitOfWork = AnySession | IUnitOfWork | AsyncUnitOfWork


def sync_session_of(transaction: object) -> Session:
    """Return the ``Session`` behind any kind of session or unit of work, or raise ``TypeError``."""
    session = getattr(transaction, "session", transaction)
    if type(session).__module__ == "unittest.mock":  # with spec=, it passes for a session
        raise TypeError(
            "a mock cannot store an event or a job: in this test, patch enqueue or record_event in "
            "the module that calls it, or use a real session and the outbox_tester fixture"
        )
    if isinstance(session, scoped_session | async_scoped_session):
        session = session()
    if isinstance(session, AsyncSession):
        session = session.sync_session
    if not isinstance(session, Session):
        raise TypeError(f"expected a session or a unit of work, got {safe_repr(transaction)}")
    return session


def outbox_of(session: Session) -> SqlAlchemyOutbox:
    """Return the outbox that stores a session's events, or raise ``UnitOfWorkError``."""
    adopt_idle(session)
    if not isinstance(session, OutboxSession):
        raise UnitOfWorkError(
            "the session has no outbox: create the Application before the session's transaction "
            "begins, and on the session's engine. In a test with its own engine, call the fixture "
            "outbox_tester(app, engine=engine). For another engine of the same database, call "
            "app.outbox.attach(engine)"
        )
    return cast("SqlAlchemyOutbox", session.outbox_attachment.outbox)


def committed_messages(transaction: object) -> list[OutboxMessage]:
    """Return what a session or a unit of work has stored; see ``Application.committed_events``."""
    session = sync_session_of(transaction)
    if not isinstance(session, OutboxSession) or session.outbox_work.committed is None:
        raise UnitOfWorkError(
            "the session has not committed on the application's engine: call committed_events "
            "after commit(), or after the `with session.begin()` block"
        )
    stack = session.outbox_work.stack
    if stack is not None and stack.has_events:
        raise UnitOfWorkError("the session has uncommitted events: commit or roll back first")
    return list(session.outbox_work.committed)
