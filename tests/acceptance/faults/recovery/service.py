"""The worker's application. Its subscriber makes a slow call first, and uses its session last."""

import asyncio
import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from pragmatic_ddd_app import Application, Router
from tests.acceptance.faults.durable import shop
from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.neighbours.trace import Trace

SUBSCRIBER = "webhooks"
CONCURRENCY = 40  # the default pool has at most 15 connections
CALL_SECONDS = 2
STALL_SECONDS = 12

# As with the defaults, a lock that outlasts the stall timeout also outlasts all the others.
_POOL_TIMEOUT_SECONDS = 8
_SETTINGS = {
    "durable.lease": "8s",
    "outbox.lease": "15s",
    "outbox.grace": "4s",
    "outbox.store-timeout": "2s",
    "outbox.stall-timeout": f"{STALL_SECONDS}s",
    "event.local.longest-call": "1s",
}


def create_worker() -> Application[Any]:
    """Return the application that the ``RECOVERY_*`` variables describe."""
    url = sa.make_url(os.environ["RECOVERY_DATABASE"])
    create_engine = create_async_engine if url.get_dialect().is_async else sa.create_engine
    engine = create_engine(url, pool_timeout=_POOL_TIMEOUT_SECONDS)
    return create_application(engine, Trace(Path(os.environ["RECOVERY_TRACE"])))


def create_application(engine: sa.Engine | AsyncEngine, trace: Trace) -> Application[Any]:
    @contextlib.contextmanager
    def traced(event: shop.Changed) -> Iterator[None]:
        call = Call(SUBSCRIBER, int(event.aggregate_id), event.step)
        trace.write("start", call)
        try:
            yield
        finally:
            trace.write("end", call)

    def handle(event: shop.Changed, session: orm.Session) -> None:
        with traced(event):
            time.sleep(CALL_SECONDS)
        session.execute(_journal_entry(event))

    async def handle_async(event: shop.Changed, session: AsyncSession) -> None:
        with traced(event):
            await asyncio.sleep(CALL_SECONDS)
        await session.execute(_journal_entry(event))

    router = Router()
    handler = handle_async if isinstance(engine, AsyncEngine) else handle
    router.subscriber(SUBSCRIBER, concurrency=CONCURRENCY)(handler)
    return Application.service(
        "shop",
        engine,
        metadata=shop.Base.metadata,
        events=[shop.Changed],
        routers=[router],
        roles=[],  # `run` takes its own
        settings=_SETTINGS,
    )


def _journal_entry(event: shop.Changed) -> sa.Insert:
    return shop.JOURNAL.insert().values(
        subscriber=SUBSCRIBER, order_id=int(event.aggregate_id), step=event.step, age=0
    )
