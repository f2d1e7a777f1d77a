"""Static type assertions for ``Application.execute``; checked by mypy and pyright, never run."""

from typing import assert_type

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app import Application, AsyncUnitOfWork


def count(command: str, work: IUnitOfWork) -> int:
    return len(command)


async def count_async(command: str, *, work: AsyncUnitOfWork) -> int:
    return len(command)


async def results(app: Application[sa.Engine], async_app: Application[AsyncEngine]) -> None:
    assert_type(app.execute(count, "tea", attempts=3), int)
    assert_type(await async_app.execute(count_async, "tea"), int)


async def mistakes(app: Application[sa.Engine], async_app: Application[AsyncEngine]) -> None:
    app.execute(count, 1)  # type: ignore[arg-type]
    app.execute(count)  # type: ignore[call-arg]
    await app.execute(count, "tea")  # type: ignore[misc]
    async_app.execute(count_async, "tea")  # type: ignore[unused-coroutine]
