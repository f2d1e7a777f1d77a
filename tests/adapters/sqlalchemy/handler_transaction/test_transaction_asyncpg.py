"""asyncpg does not report an aborted transaction, so a statement must precede the COMMIT."""

import asyncio
import contextlib

import asyncpg
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import await_only, greenlet_spawn

from pragmatic_ddd.errors import InboxUnavailableError, OutboxStoreError
from pragmatic_ddd.testing.inbox import an_arrival
from tests.support.databases import postgresql_engine
from tests.support.inboxes import inbox_database
from tests.support.sqlalchemy.statements import statements_of

pytestmark = pytest.mark.service("postgresql")


@pytest.fixture
def database():
    with inbox_database(postgresql_engine()) as database:
        yield database


def handle(database, new_value, *, swallows_error=False):
    """Return the statements of a handler that inserts a row and then assigns ``new_value``."""

    class Effect:
        pass

    def handler(session):
        database.write(session, "inserted")
        row = session.scalar(sa.select(Effect))
        if new_value is not None:
            row.effect = new_value
        if swallows_error:
            with contextlib.suppress(asyncpg.DivisionByZeroError):
                await_only(session.connection().connection.driver_connection.execute("SELECT 1/0"))

    orm.registry().map_imperatively(Effect, database.effects)
    url = database.engine.url.set(drivername="postgresql+asyncpg")
    engine = create_async_engine(url, poolclass=sa.NullPool).sync_engine
    inbox = database.message_inbox(orm.sessionmaker(engine))
    with statements_of(engine) as statements:
        asyncio.run(greenlet_spawn(inbox.handle, an_arrival(), handler))
    return statements


@pytest.mark.parametrize(("new_value", "checks"), [("changed", 0), ("inserted", 1), (None, 1)])
def test_the_server_is_asked_only_if_the_flush_sends_nothing(database, new_value, checks):
    assert handle(database, new_value).count("SELECT 1") == checks
    assert database.committed_effects() == [new_value or "inserted"]


@pytest.mark.parametrize("new_value", ["changed", "inserted", None])
def test_an_error_swallowed_on_the_driver_connection_fails_the_handler(database, new_value):
    with pytest.raises(OutboxStoreError) as raised:
        handle(database, new_value, swallows_error=True)

    assert raised.value.retryable
    assert not isinstance(raised.value, InboxUnavailableError)
    assert database.count(database.messages) == 0
