"""Opens the unit of work of ``app.unit_of_work()``, which its caller commits."""

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from pragmatic_ddd_app.async_unit_of_work import AsyncUnitOfWork
from pragmatic_ddd_app.handlers.context import HandlerContext
from pragmatic_ddd_app.handlers.side_effects import watch_separate_commit
from pragmatic_ddd_app.running_call import RunningCall
from pragmatic_ddd_sqlalchemy import SqlAlchemyUnitOfWork


def new_unit_of_work(
    session: Session | AsyncSession, context: HandlerContext
) -> SqlAlchemyUnitOfWork | AsyncUnitOfWork:
    """Return one for a new session. Within a handler or a command, its commit may log a warning."""
    watch_separate_commit(session, RunningCall.of(context.sessions), context.side_effects)
    if isinstance(session, AsyncSession):
        return AsyncUnitOfWork(session)
    return SqlAlchemyUnitOfWork(session)
