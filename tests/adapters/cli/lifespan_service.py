"""A service with several kinds of lifespan. Each appends its steps to the file ``steps``."""

import asyncio
import contextlib
import os
import signal
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd_app import Application, Job, Router, enqueue


class Ping(Job, name="lifespan.ping"):
    pass


def note(step):
    print(step)
    with Path("steps").open("a") as steps:
        print(step, file=steps)


async def create():
    loop = asyncio.get_running_loop()
    router = Router()

    @router.subscriber("ping")
    async def ping(_: Ping, session: AsyncSession):
        if "STOP_IN_JOB" in os.environ:
            signal.raise_signal(signal.SIGTERM)
        await session.execute(sa.select(1))
        note("job" if asyncio.get_running_loop() is loop else "job-on-another-loop")

    engine = create_async_engine(os.environ.get("LIFESPAN_URL", "sqlite+aiosqlite:///shop.db"))
    metadata = sa.MetaData()
    app = Application.service("shop", engine, metadata=metadata, routers=[router], roles=[])
    async with engine.begin() as connection:
        await connection.run_sync(metadata.create_all)
    async with app.session() as session, session.begin():
        enqueue(session, Ping())
    note("up")
    return app


@contextlib.asynccontextmanager
async def worker():
    task = asyncio.current_task()
    app = await create()
    yield app
    async with app.engine.connect():
        note("down" if asyncio.current_task() is task else "down-in-another-task")


def undecorated():
    engine = sa.create_engine("sqlite:///shop.db")
    metadata = sa.MetaData()
    app = Application.service("shop", engine, metadata=metadata, events=[Ping])
    metadata.create_all(engine)
    note("up")
    yield app
    engine.dispose()
    note("down")


sync_worker = contextlib.contextmanager(undecorated)
instance = sync_worker()


@contextlib.asynccontextmanager
async def started():
    app = await create()
    async with app.lifespan():
        yield app


@contextlib.asynccontextmanager
async def empty():
    yield


async def failing():
    raise LookupError("no plugin")


@contextlib.asynccontextmanager
async def failing_clean_up():
    yield await create()
    raise LookupError("cannot close")
