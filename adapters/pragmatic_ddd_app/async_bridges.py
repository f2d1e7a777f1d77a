"""Awaitable forms of the synchronous repository, materializer, id generators and reconciler."""

from collections.abc import Awaitable, Callable
from typing import Any, Protocol, cast

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from pragmatic_ddd.application.inputs.arguments import check_type
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.callables import is_async, synchronous_result
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd.ports import IRepository
from pragmatic_ddd_sqlalchemy import Repository, SqlAlchemyProjectionMaterializer
from pragmatic_ddd_sqlalchemy.errors import conflicts_translated, translated
from pragmatic_ddd_sqlalchemy.session.structure.loading import load_whole


async def run_sync[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call synchronous code that uses an ``AsyncEngine``, such as an id generator's ``next_id``.

    Like ``AsyncSession.run_sync``, it stays on the event loop, which runs other tasks while the
    function waits for the database. Any other blocking call still blocks the loop.
    """
    result = await greenlet_spawn(lambda: function(*args, **kwargs))
    return synchronous_result("function", result)


def with_children[T](session: Session, found: T) -> T:
    """Complete an aggregate that was found, because async code cannot load lazily."""
    if isinstance(found, AggregateRoot):
        with translated(), conflicts_translated():
            load_whole(session, found)
    return found


class IAsyncRepository[SavedT: AggregateRoot](Protocol):
    """The methods of ``IRepository`` that a unit of work calls, as coroutines."""

    def save(self, aggregate: SavedT, /) -> Awaitable[None]:
        """Insert or update the aggregate, and advance its version."""
        ...

    def remove(self, aggregate: SavedT, /) -> Awaitable[None]:
        """Delete the aggregate."""
        ...


def as_sync_repository(repository: object, session: AsyncSession) -> IRepository[Any] | None:
    """Return a repository that a unit of work can call inside ``AsyncSession.run_sync``.

    Raises:
        UnitOfWorkError: An async repository uses another session.
    """
    if is_async(getattr(repository, "save", None)) and not isinstance(repository, type):
        used = getattr(repository, "session", None)
        if isinstance(used, AsyncSession) and used is not session:
            raise UnitOfWorkError(
                "the repository uses another session, which this unit of work does not commit: "
                "create it with work.session"
            )
        repository = _AwaitingRepository(repository)
    return cast("IRepository[Any] | None", repository)  # the unit of work checks it


@attrs.frozen
class _AwaitingRepository:
    """Waits for each method of an async repository."""

    _repository: object

    def __getattr__(self, name: str) -> Callable[[object], object]:
        return lambda argument: await_only(getattr(self._repository, name)(argument))


class AsyncRepository[AggregateT: AggregateRoot]:
    """``Repository`` for an ``AsyncSession``, with the errors of ``IRepository``.

    Subclass it to add queries, or use it as it is::

        async def find_order(order_id: int, session: AsyncSession) -> Order | None:
            return await AsyncRepository(Order, session).find_by_id(order_id)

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
        """Return the aggregate with its children, or ``None`` if it does not exist."""
        session = self._sync.session
        return await run_sync(lambda: with_children(session, self._sync.find_by_id(aggregate_id)))

    async def remove(self, aggregate: AggregateT) -> None:
        """Delete a loaded aggregate, with a version check."""
        await run_sync(self._sync.remove, aggregate)

    async def exists_by_id(self, aggregate_id: object) -> bool:
        """Return whether the aggregate exists, without loading it."""
        return await run_sync(self._sync.exists_by_id, aggregate_id)

    async def current_version(self, aggregate_id: object) -> int | None:
        """Return the stored version, or ``None`` if there is none."""
        return await run_sync(self._sync.current_version, aggregate_id)


class AsyncProjectionMaterializer[ViewT: attrs.AttrsInstance]:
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
