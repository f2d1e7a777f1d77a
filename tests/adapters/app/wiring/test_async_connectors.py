"""Connectors and credential callbacks that belong to the application's event loop."""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import asyncpg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import await_only

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.adapters.app.shop import Order, Paid, an_app, database

pytestmark = pytest.mark.service("postgresql")


@pytest.fixture
def url(tmp_path):
    with database("postgresql+asyncpg", tmp_path) as engine:
        yield engine.url.set(drivername="postgresql+asyncpg")


class Credentials:
    """Like a cloud client, it works only on the loop that created it."""

    def __init__(self, url):
        self.url, self.loop = url, asyncio.get_running_loop()

    async def password(self):
        future = self.loop.create_future()
        asyncio.get_running_loop().call_soon(future.set_result, self.url.password or "")
        return await future

    async def connect(self):
        dsn = self.url.set(drivername="postgresql").render_as_string(hide_password=False)
        return await asyncpg.connect(dsn, password=await self.password())


def engine_with(kind, url):
    credentials = Credentials(url)
    if kind == "async_creator":
        return create_async_engine("postgresql+asyncpg://", async_creator=credentials.connect)
    if kind == "password":
        return create_async_engine(url, connect_args={"password": credentials.password})
    engine = create_async_engine(url)
    if kind == "do_connect":

        @sa.event.listens_for(engine.sync_engine, "do_connect")
        def set_password(_dialect, _record, _arguments, parameters):
            parameters["password"] = await_only(credentials.password())

    return engine


@pytest.mark.parametrize("kind", ["async_creator", "password", "do_connect"])
def test_the_relay_and_its_listener_connect_through_the_applications_loop(url, kind, caplog):
    handled = []

    async def main():
        app = an_app(engine_with(kind, url), settings={"outbox.notify": True})
        app.subscriber("record", event_type=Paid)(lambda event: handled.append(event.cents))
        async with app.lifespan():
            async with app.session() as session, session.begin():
                session.add(Order(id=1).pay(5))
            assert await asyncio.to_thread(app.wait_until_idle)

    asyncio.run(main())

    assert handled == [5]
    assert [
        record.message for record in caplog.records if record.levelname in ("WARNING", "ERROR")
    ] == []


@pytest.mark.parametrize("kind", ["plain", "password"])
def test_an_open_connection_does_not_depend_on_the_applications_loop(url, kind):
    async def main():
        app, done = an_app(engine_with(kind, url), roles=[]), threading.Event()

        def query():
            app.store.backlog()
            done.set()

        async with app.lifespan():
            await asyncio.to_thread(app.store.backlog)
            threading.Thread(target=query).start()
            assert done.wait(20)  # blocks the loop

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["async_creator", "password", "do_connect"])
def test_a_store_that_is_wired_by_hand_names_the_cause_and_the_remedy(url, kind):
    async def main():
        store = SqlAlchemyOutboxStore(engine_with(kind, url))
        try:
            with pytest.raises(OutboxStoreError, match=r"async_creator.*use_running_loop"):
                await asyncio.to_thread(store.backlog)
            store.use_running_loop()
            assert (await asyncio.to_thread(store.backlog)).pending == 0
            await asyncio.to_thread(store.close)
            with pytest.raises(OutboxStoreError, match=r"asyncio\.to_thread"):
                store.backlog()  # waiting for the loop would deadlock
        finally:
            store.close()

    asyncio.run(main())


def an_app_with_a_creator(url):
    """Return an application whose creator works on any loop."""
    dsn = url.set(drivername="postgresql").render_as_string(hide_password=False)
    engine = create_async_engine(
        "postgresql+asyncpg://", async_creator=lambda: asyncpg.connect(dsn), poolclass=sa.NullPool
    )
    return an_app(engine)


def test_shutdown_on_the_applications_loop_does_not_wait_for_that_loop(url):
    app, is_handling, is_blocked = an_app_with_a_creator(url), threading.Event(), threading.Event()

    @app.subscriber("wait", event_type=Paid)
    def wait(_):
        is_handling.set()
        is_blocked.wait(20)

    async def main():
        async with app:
            async with app.session() as session, session.begin():
                session.add(Order(id=1).pay(5))
            assert await asyncio.to_thread(is_handling.wait, 20)
            is_blocked.set()
            time.sleep(0.2)  # noqa: ASYNC251  # the call that marks it as sent is now queued
            started = time.monotonic()
            app.shutdown()
            return time.monotonic() - started

    assert asyncio.run(main()) < 20
    with contextlib.closing(app.store):
        assert app.store.backlog().processing == 0


def test_a_call_does_not_wait_for_a_loop_that_has_stopped():
    is_connecting = asyncio.Event()

    async def connect():
        is_connecting.set()
        await asyncio.Event().wait()

    store = SqlAlchemyOutboxStore(
        create_async_engine("postgresql+asyncpg://", async_creator=connect)
    )

    async def start_a_call():
        store.use_running_loop()
        call = threads.submit(store.backlog)
        await is_connecting.wait()
        return call

    with ThreadPoolExecutor(1) as threads, asyncio.Runner() as runner:
        call = runner.run(start_a_call())

        with pytest.raises(OutboxStoreError, match="event loop has stopped"):
            call.result(20)
    store.close()
