"""PostgreSQL URLs with several hosts, of which the first ones are unusable."""

import asyncio
import socket
import time

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.backends.postgresql import server as postgresql_server
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from tests.support.databases import outbox_database, postgresql_engine
from tests.support.outbox_builders import a_message, eventually, seconds

pytestmark = pytest.mark.service("postgresql")


@pytest.fixture
def outbox():
    with outbox_database(postgresql_engine()) as database:
        yield database


@pytest.fixture
def silent():
    """An address that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
def closed():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


def url_behind(outbox, driver, *hosts, attributes="read-write"):
    url = outbox.engine.url
    query = {"host": [*hosts, f"{url.host}:{url.port}"], "target_session_attrs": attributes}
    return sa.URL.create(
        f"postgresql+{driver}", url.username, url.password, database=url.database, query=query
    )


@pytest.mark.parametrize(
    ("driver", "silent_hosts", "timeout"),
    [
        ("asyncpg", 1, 4),
        *(
            pytest.param(driver, 3, 9, marks=pytest.mark.slow)
            for driver in ("asyncpg", "psycopg_async", "psycopg", "psycopg2")
        ),
    ],
)
def test_the_relay_reaches_the_host_behind_silent_ones(
    outbox, silent, driver, silent_hosts, timeout
):
    url = url_behind(outbox, driver, *[silent] * silent_hosts)
    create = create_async_engine if url.get_dialect().is_async else sa.create_engine
    store = SqlAlchemyOutboxStore(create(url), outbox.table, separate_pool=True)
    config = OutboxRelayConfig(store_timeout=seconds(timeout), lease=seconds(4 * timeout))
    message, publisher = a_message(), ScriptedPublisher()
    outbox.store().store([message])

    try:
        with OutboxRelay(store=store, publisher=publisher, config=config):
            eventually(lambda: publisher.delivered)
    finally:
        store.close()

    assert publisher.delivered == [message]


@pytest.mark.parametrize(
    "driver",
    [
        "psycopg",
        *(pytest.param(driver, marks=pytest.mark.slow) for driver in ("psycopg2", "asyncpg")),
    ],
)
def test_a_command_reaches_the_host_behind_a_silent_one(outbox, silent, driver, monkeypatch):
    monkeypatch.setattr(postgresql_server, "_SECONDS_PER_HOST", 2)
    url = url_behind(outbox, driver, silent)
    create = create_async_engine if url.get_dialect().is_async else sa.create_engine
    store = SqlAlchemyOutboxStore(create(url, poolclass=sa.NullPool), outbox.table)
    started = time.monotonic()

    try:
        OutboxOperations(store).status()
    finally:
        store.close()

    assert time.monotonic() - started < 25  # the drivers alone wait for 30 s or more


def test_the_application_shares_its_asyncpg_timeout_among_the_hosts(outbox, silent, closed):
    url = url_behind(outbox, "asyncpg", silent, closed)
    engine = create_async_engine(url, connect_args={"timeout": 4.5}, poolclass=sa.NullPool)
    SqlAlchemyOutboxStore(engine, outbox.table)

    async def query():
        async with engine.connect() as connection:
            return await connection.scalar(sa.text("SELECT 7"))

    assert asyncio.run(query()) == 7


@pytest.mark.parametrize(
    ("attributes", "is_usable"), [("standby", False), ("prefer-standby", True)]
)
def test_asyncpg_still_applies_the_session_attributes(outbox, closed, attributes, is_usable):
    url = url_behind(outbox, "asyncpg", closed, attributes=attributes)
    store = SqlAlchemyOutboxStore(create_async_engine(url), outbox.table)

    try:
        if is_usable:
            assert store.backlog().pending == 0
        else:
            with pytest.raises(OutboxStoreError):
                store.backlog()
    finally:
        store.close()
