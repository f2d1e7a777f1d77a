"""The application of the workers, with its healthy subscribers.

They have one attempt, so any failure that is wrongly blamed on them leaves a dead letter.
"""

import asyncio
import contextlib
import datetime as dt
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from pragmatic_ddd_app import Application, MessageContext, Retry, Router
from tests.acceptance.faults.durable import shop
from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.durable.worker import async_url
from tests.acceptance.faults.neighbours.bad_jobs import IDLE_SECONDS, BadJobs
from tests.acceptance.faults.neighbours.jobs import HEALTHY_JOBS, call_of
from tests.acceptance.faults.neighbours.trace import Trace

ORDERED_SUBSCRIBERS = ("ordered_session", "ordered_plain")

_JOB_SECONDS = 0.4
_EVENT_SECONDS = 0.05
_TIMEOUT = dt.timedelta(seconds=5)
_SETTINGS = {
    "durable.lease": "3s",
    "durable.shutdown-timeout": "1s",
    "outbox.poll-interval": "400ms",
    "outbox.store-timeout": "15s",
    "outbox.lease": "20s",  # a relay that stalls for two leases is not live
    "outbox.grace": "4s",
    "event.local.longest-call": "1s",
}


def create_worker() -> Application[Any]:
    """Return the application that the ``NEIGHBOURS_*`` variables describe."""
    url = sa.make_url(os.environ["NEIGHBOURS_DATABASE"])
    is_async = os.environ["NEIGHBOURS_STYLE"] == "async"
    engine = create_async_engine(async_url(url)) if is_async else sa.create_engine(url)
    scenario = os.environ["NEIGHBOURS_SCENARIO"]
    folder = Path(os.environ["NEIGHBOURS_FOLDER"])
    if scenario == "idle_connection":
        sync_engine = engine.sync_engine if is_async else engine
        _let_the_server_close_idle_connections(sync_engine, Trace(folder / "bad.jsonl"))
    return create_application(engine, scenario, folder)


def create_application(
    engine: sa.Engine | AsyncEngine, scenario: str, folder: Path
) -> Application[Any]:
    is_async = isinstance(engine, AsyncEngine)
    calls = Trace(folder / "calls.jsonl")

    @contextlib.contextmanager
    def note_call(context: MessageContext) -> Iterator[None]:
        what = "call_after_interruption" if context.was_interrupted else "call"
        calls.write(what, call_of(context.subscriber, context.event), amount=context.attempt)
        yield

    router = Router(middleware=[note_call])
    healthy = _Healthy(router, Trace(folder / "healthy.jsonl"))
    healthy.with_session("session", HEALTHY_JOBS["session"], _JOB_SECONDS, is_async=is_async)
    healthy.without_session("sync", HEALTHY_JOBS["sync"], _JOB_SECONDS, is_async=False)
    healthy.without_session("async", HEALTHY_JOBS["async"], _JOB_SECONDS, is_async=True)
    healthy.with_session("ordered_session", shop.Changed, _EVENT_SECONDS, is_async=is_async)
    healthy.without_session("ordered_plain", shop.Changed, _EVENT_SECONDS, is_async=not is_async)
    bad_jobs = BadJobs(router, folder, healthy.running, is_async=is_async)
    getattr(bad_jobs, scenario)()
    return Application.service(
        "shop",
        engine,
        metadata=shop.Base.metadata,
        events=[shop.Changed],
        routers=[router],
        roles=[],  # `run` takes its own
        settings=_SETTINGS,
    )


def _let_the_server_close_idle_connections(engine: sa.Engine, trace: Trace) -> None:
    statement = f"SET wait_timeout = {IDLE_SECONDS}"
    if engine.dialect.name == "postgresql":
        statement = f"SET idle_session_timeout = '{IDLE_SECONDS}s'"

    @sa.event.listens_for(engine, "connect")
    def set_timeout(connection, _record) -> None:
        cursor = connection.cursor()
        cursor.execute(statement)
        cursor.close()
        connection.commit()

    @sa.event.listens_for(engine, "handle_error")
    def note_disconnect(context: sa.engine.ExceptionContext) -> None:
        # The library's own pools inherit the listeners, but only handlers use this engine's.
        if context.is_disconnect and context.engine and context.engine.pool is engine.pool:
            trace.write("disconnect", Call("", 0, 0))


class _Healthy:
    """Declares subscribers that take a moment, and record their call.

    Attributes:
        running: The calls without a session that are in flight in this process.
    """

    def __init__(self, router: Router, trace: Trace) -> None:
        self.running: set[Call] = set()
        self._router = router
        self._trace = trace

    def with_session(self, name: str, event_type: type, seconds: float, *, is_async: bool) -> None:
        def handle(event, session: orm.Session) -> None:
            session.execute(_journal_entry(call_of(name, event)))
            time.sleep(seconds)

        async def handle_async(event, session: AsyncSession) -> None:
            await session.execute(_journal_entry(call_of(name, event)))
            await asyncio.sleep(seconds)

        self._declare(name, event_type)(handle_async if is_async else handle)

    def without_session(
        self, name: str, event_type: type, seconds: float, *, is_async: bool
    ) -> None:
        # Both sleep in two steps, so that they cannot finish in the first turn after a stall.
        def handle(event) -> None:
            with self._in_flight(call_of(name, event)):
                time.sleep(seconds / 2)
                time.sleep(seconds / 2)

        async def handle_async(event) -> None:
            with self._in_flight(call_of(name, event)):
                await asyncio.sleep(seconds / 2)
                await asyncio.sleep(seconds / 2)

        self._declare(name, event_type)(handle_async if is_async else handle)

    @contextlib.contextmanager
    def _in_flight(self, call: Call) -> Iterator[None]:
        self.running.add(call)
        try:
            yield
        finally:
            self.running.discard(call)
        self._trace.write("end", call)

    def _declare(self, name: str, event_type: type):
        return self._router.subscriber(
            name, event_type=event_type, concurrency=3, timeout=_TIMEOUT, retry=Retry(attempts=1)
        )


def _journal_entry(call: Call) -> sa.Insert:
    return shop.JOURNAL.insert().values(
        subscriber=call.subscriber, order_id=call.order, step=call.step, age=0
    )
