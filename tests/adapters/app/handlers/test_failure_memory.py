"""A failed call frees its variables without the garbage collector."""

import asyncio
import contextlib
import gc
import logging
import weakref

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd_app import Retry, RetryLater
from tests.support.durable.service import (
    HOUR,
    Step,
    an_app,
    pass_time,
    publish,
    record,
    states,
)
from tests.support.waiting import eventually

LATER = Retry(first_delay=HOUR)


class Document:
    """Stands for a large file in memory."""


@contextlib.contextmanager
def middleware(_context):
    yield


@contextlib.asynccontextmanager
async def async_middleware(_context):
    yield


OPTIONS = pytest.mark.parametrize(
    ("timeout", "layers"),
    [(None, []), (HOUR, []), (None, [middleware]), (None, [async_middleware])],
    ids=["plain", "timeout", "middleware", "async middleware"],
)


@pytest.fixture
def documents():
    logging.disable()  # pytest would keep the records, and so their tracebacks
    gc.disable()
    yield weakref.WeakSet()
    gc.enable()
    logging.disable(logging.NOTSET)


def fail(documents, error_type=ConnectionError, *arguments):
    document = Document()
    documents.add(document)
    try:
        int("unreadable")
    except ValueError as cause:
        error = error_type(*arguments)  # a cycle of the handler's own
        raise error from cause


def assert_freed(app, database, documents):
    with app:
        publish(app, "a1")
        eventually(lambda: states(database, "failures = 1"))
        eventually(lambda: not documents, seconds=5)


@OPTIONS
@pytest.mark.parametrize("kind", ["function", "session", "coroutine"])
def test_after_an_exception(new_engine, database, documents, *, timeout, layers, kind):
    app = an_app(new_engine(), middleware=layers)

    def function(event: Step):
        fail(documents)

    def with_session(event: Step, session: orm.Session):
        session.execute(sa.select(1))
        fail(documents)

    async def coroutine(event: Step):
        await asyncio.sleep(0)
        fail(documents)

    handlers = {"function": function, "session": with_session, "coroutine": coroutine}
    app.subscriber("upload", retry=LATER, timeout=timeout)(handlers[kind])
    assert_freed(app, database, documents)


@pytest.mark.parametrize("error", [(RetryLater, HOUR), (SystemExit,)], ids=str)
def test_after_another_kind_of_exception(app, database, documents, error):
    app.subscriber("upload", event_type=Step, retry=LATER)(lambda _: fail(documents, *error))
    assert_freed(app, database, documents)


@pytest.mark.parametrize("then", ["returns", "raises"])
def test_after_a_thread_has_timed_out(app, database, documents, time_out, then):
    @app.subscriber("upload", retry=LATER, timeout=HOUR)
    def upload(event: Step):
        document = Document()
        documents.add(document)
        time_out()
        current_call.get().settled.result(30)
        if then == "raises":
            fail(documents)

    assert_freed(app, database, documents)


def test_after_a_decoding_error(app, database, documents, monkeypatch):
    app.subscriber("upload", event_type=Step, retry=LATER)(lambda _: None)
    serializer = type(app._messaging.serializer)
    monkeypatch.setattr(serializer, "deserialize", lambda *_, **__: fail(documents))
    assert_freed(app, database, documents)


def test_after_a_task_has_timed_out(app, database, documents, time_out):
    @app.subscriber("upload", retry=LATER, timeout=HOUR)
    async def upload(event: Step):
        document = Document()
        documents.add(document)
        time_out()
        await asyncio.sleep(30)

    assert_freed(app, database, documents)


def test_before_the_halves_of_a_batch_run(app, database, documents):
    alive = []

    @app.subscriber("upload", retry=LATER, batch_size=4, delay=HOUR)
    def upload(events: list[Step]):
        alive.append(len(documents))
        fail(documents)

    with app:
        publish(app, "a1 b1 c1 d1")
        eventually(lambda: len(states(database)) == 4)
    pass_time(database)
    with app:
        eventually(lambda: len(states(database, "failures = 1")) == 4)
    assert len(alive) > 4, "no batch was split"
    assert not any(alive)


@OPTIONS
def test_with_an_async_session(database, documents, timeout, layers):
    engine = create_async_engine(database.url.set(drivername="sqlite+aiosqlite"))
    app = an_app(engine, middleware=layers)

    @app.subscriber("upload", retry=LATER, timeout=timeout)
    async def upload(event: Step, session: AsyncSession):
        await session.execute(sa.select(1))
        fail(documents)

    async def main():
        async with app.lifespan():
            async with app.session() as session, session.begin():
                record(app, session, "a1")
            await asyncio.to_thread(eventually, lambda: states(database, "failures = 1"))
            await asyncio.to_thread(eventually, lambda: not documents, seconds=5)

    asyncio.run(main())
