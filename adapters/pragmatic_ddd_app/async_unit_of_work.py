"""The unit of work over an ``AsyncSession``."""

import asyncio
import contextlib
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Self, cast

import attrs
from sqlalchemy.ext.asyncio import AsyncSession

from pragmatic_ddd.domain import AggregateRoot, IRuleValidator
from pragmatic_ddd.ports import DryRunResult, IRepository
from pragmatic_ddd_app.async_bridges import IAsyncRepository, as_sync_repository, with_children
from pragmatic_ddd_sqlalchemy import SqlAlchemyUnitOfWork
from pragmatic_ddd_sqlalchemy.errors import unwrapped_translated
from pragmatic_ddd_sqlalchemy.primitives.event_loops import uninterrupted
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession

_COMMIT_WAIT_SECONDS = 1.0


@attrs.define(eq=False)
class AsyncUnitOfWork:
    """One transaction on one ``AsyncSession``, with the methods and errors of ``IUnitOfWork``.

    With an ``AsyncEngine``, a command or a subscriber takes it as a parameter::

        async def pay_order(order_id: int, work: AsyncUnitOfWork) -> None:
            order = await work.get(Order, order_id)
            order.pay()

        await app.execute(pay_order, 1)

    Elsewhere, use ``async with app.unit_of_work()``, which rolls back unless it was committed, and
    closes the session. If the task is cancelled, either the change and its events are committed, or
    neither is.

    Attributes:
        session: The session, for custom queries. Do not commit it directly.

    Raises:
        UnitOfWorkError: No outbox is attached to the session.
    """

    session: AsyncSession
    _work: SqlAlchemyUnitOfWork = attrs.field(kw_only=True, repr=False)

    @_work.default
    def _new_work(self) -> SqlAlchemyUnitOfWork:
        return SqlAlchemyUnitOfWork(self.session.sync_session)

    async def get[AggregateT: AggregateRoot](
        self, aggregate_type: type[AggregateT], aggregate_id: object
    ) -> AggregateT:
        """Load an aggregate with its children, or raise ``AggregateNotFoundError``."""
        work = self._work
        return await self._run(
            lambda: with_children(work.session, work.get(aggregate_type, aggregate_id))
        )

    def add(self, aggregate: AggregateRoot) -> None:
        """Save a new aggregate on commit. If it is not mapped, store only its events."""
        self._work.add(aggregate)

    def remove(self, aggregate: AggregateRoot) -> None:
        """Remove a loaded aggregate on commit. Its events are still published."""
        self._work.remove(aggregate)

    def register[AggregateT: AggregateRoot](
        self,
        aggregate: AggregateT,
        *,
        rule: IRuleValidator[AggregateT] | None = None,
        repository: IRepository[AggregateT] | IAsyncRepository[AggregateT] | None = None,
        logic: Callable[[AggregateT], object] | None = None,
    ) -> None:
        """On commit, run the synchronous ``logic``, check ``rule`` and save the aggregate."""
        sync_repository = as_sync_repository(repository, self.session)
        self._work.register(aggregate, rule=rule, repository=sync_repository, logic=logic)

    async def try_commit(self) -> DryRunResult:
        """Run the registered logic and rules, then roll back."""
        return await self._run(self._work.try_commit)

    async def commit(self) -> None:
        """Store the changes and their events in one transaction.

        Notes:
            A cancellation lets a ``COMMIT`` that has been sent finish, for up to a second.
            Otherwise its events would stay claimed by this process until their grace period ends.
        """
        await self._run_commit(self._work.commit)

    async def _run_commit[T](self, call: Callable[[], T]) -> T:
        commit = asyncio.ensure_future(self._run(call))
        try:
            return await asyncio.shield(commit)
        except asyncio.CancelledError:
            stack = cast("OutboxSession", self.session.sync_session).outbox_work.stack
            if stack is not None and stack.is_sealed:
                asyncio.get_running_loop().call_later(_COMMIT_WAIT_SECONDS, commit.cancel)
            else:
                commit.cancel()
            with contextlib.suppress(Exception):
                await uninterrupted(commit)
            raise

    async def rollback(self) -> None:
        """End without saving."""
        await self._run(self._work.rollback)

    if not TYPE_CHECKING:  # type checkers should reject a plain ``with``

        def __enter__(self) -> None:
            raise TypeError(
                "the engine is async: use `async with app.unit_of_work()`, or AsyncCommandExecutor"
            )

        def __exit__(self, *_: object) -> None: ...

    async def __aenter__(self) -> Self:
        self._work.__enter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._work._report_untracked()  # noqa: SLF001  # in the context that has entered it
        # Shielded, so that a cancelled task still releases its locks and its connection.
        await asyncio.shield(self._run(lambda: self._work.__exit__(kind, error, traceback)))

    async def _run[T](self, call: Callable[[], T]) -> T:
        with unwrapped_translated():
            return await self.session.run_sync(lambda _: call())
