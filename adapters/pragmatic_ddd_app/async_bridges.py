"""Awaitable forms of the synchronous repository, materializer, id generators and reconciler."""

from collections.abc import Callable
from typing import Generic, ParamSpec, TypeVar

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd.application.arguments import check_type
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.callables import synchronous_result
from pragmatic_ddd_sqlalchemy import Repository, SqlAlchemyProjectionMaterializer

AggregateT = TypeVar("AggregateT", bound=AggregateRoot)
ViewT = TypeVar("ViewT", bound=attrs.AttrsInstance)
P = ParamSpec("P")
T = TypeVar("T")


async def run_sync(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call synchronous code that uses an ``AsyncEngine``, such as an id generator's ``next_id``.

    Like ``AsyncSession.run_sync``, it stays on the event loop, which runs other tasks while the
    function waits for the database. Any other blocking call still blocks the loop.
    """
    result = await greenlet_spawn(lambda: function(*args, **kwargs))
    return synchronous_result("function", result)


class AsyncRepository(Generic[AggregateT]):
    """``Repository`` for an ``AsyncSession``, with the errors of ``IRepository``.

    Attributes:
        session: The session, for the queries of a subclass.
    """

    def __init__(self, aggregate_type: type[AggregateT], session: AsyncSession) -> None:
        check_type("session", session, AsyncSession)
        self.session = session
        self._sync = Repository(aggregate_type, session.sync_session)

    async def insert(self, aggregate: AggregateT) -> None:
        """Write a new aggregate, as version 1."""
        await run_sync(self._sync.insert, aggregate)

    async def update(self, aggregate: AggregateT) -> None:
        """Write a loaded aggregate and increment its version."""
        await run_sync(self._sync.update, aggregate)

    async def save(self, aggregate: AggregateT) -> None:
        """Insert the aggregate if it is new, else update it."""
        await run_sync(self._sync.save, aggregate)

    async def find_by_id(self, aggregate_id: object) -> AggregateT | None:
        """Return the aggregate, or ``None`` if it does not exist."""
        return await run_sync(self._sync.find_by_id, aggregate_id)

    async def remove(self, aggregate: AggregateT) -> None:
        """Delete a loaded aggregate, with a version check."""
        await run_sync(self._sync.remove, aggregate)

    async def exists_by_id(self, aggregate_id: object) -> bool:
        """Return whether the aggregate exists, without loading it."""
        return await run_sync(self._sync.exists_by_id, aggregate_id)

    async def current_version(self, aggregate_id: object) -> int | None:
        """Return the stored version, or ``None`` if there is none."""
        return await run_sync(self._sync.current_version, aggregate_id)


class AsyncProjectionMaterializer(Generic[ViewT]):
    """``SqlAlchemyProjectionMaterializer`` for an ``AsyncSession``, with the same arguments."""

    def __init__(
        self,
        view_type: type[ViewT],
        table: sa.Table,
        session: AsyncSession,
        *,
        version_column: str = "version",
    ) -> None:
        check_type("session", session, AsyncSession)
        self._sync = SqlAlchemyProjectionMaterializer(
            view_type, table, session.sync_session, version_column=version_column
        )

    async def materialize(self, view: ViewT, *, version: int) -> bool:
        """Write the view if it is newer than the stored one, and return whether it was."""
        return await run_sync(self._sync.materialize, view, version=version)

    async def remove(self, aggregate_id: object) -> bool:
        """Delete a view, and return whether it existed."""
        return await run_sync(self._sync.remove, aggregate_id)

    async def version_of(self, aggregate_id: object) -> int | None:
        """Return the version of a view, or ``None`` if there is none."""
        return await run_sync(self._sync.version_of, aggregate_id)
