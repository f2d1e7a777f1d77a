"""Static type assertions for ``Application.execute``; checked by mypy and pyright, never run."""

import asyncio
from typing import assert_type

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app import Application, AsyncUnitOfWork


def count(command: str, work: IUnitOfWork) -> int:
    return len(command)


async def count_async(command: str, *, work: AsyncUnitOfWork) -> int:
    return len(command)


def close_day(work: IUnitOfWork) -> bool:
    return True


def label(
    number: int, name: str, logo: bytes = b"", width: int = 1, height: int = 1, *, work: IUnitOfWork
) -> str:
    return name


async def results(app: Application[sa.Engine], async_app: Application[AsyncEngine]) -> None:
    assert_type(app.execute(count, "tea", attempts=3), int)
    assert_type(app.execute(close_day), bool)
    assert_type(app.execute(label, 1, "tea"), str)
    assert_type(app.execute(label, 1, "tea", b""), str)
    assert_type(app.execute(label, 1, "tea", b"", 4, attempts=3), str)
    assert_type(app.execute(label, 1, "tea", b"", 4, 5), str)
    assert_type(await asyncio.to_thread(app.execute, count, "tea"), int)
    assert_type(await async_app.execute(count_async, "tea"), int)


async def mistakes(app: Application[sa.Engine], async_app: Application[AsyncEngine]) -> None:
    app.execute(count, 1)  # type: ignore[arg-type]
    app.execute(count, command="tea")  # type: ignore[call-overload]
    app.execute(count, "tea", 2)  # type: ignore[arg-type]
    app.execute(label, 1, 2)  # type: ignore[arg-type]
    app.execute(label, 1, "tea", 3)  # type: ignore[arg-type]
    app.execute(label, 1, "tea", b"", "4")  # type: ignore[arg-type]
    await app.execute(count, "tea")  # type: ignore[misc]
    async_app.execute(count_async, "tea")  # type: ignore[unused-coroutine]
