"""The rows that a frozen process has locked become available to other relays."""

import contextlib
import datetime as dt
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import await_only

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.testing.messages import A_MINUTE, a_message
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.backends.postgresql.suspension import terminate_suspended
from pragmatic_ddd_sqlalchemy.store import claims
from pragmatic_ddd_sqlalchemy.store.notifications import store_call
from tests.support.databases import EVERY_DATABASE, outbox_database
from tests.support.sqlalchemy.outboxes import engine_of
from tests.support.waiting import eventually

on_servers = pytest.mark.parametrize("outbox", EVERY_DATABASE[1:], indirect=True)
on_postgresql = pytest.mark.parametrize("outbox", EVERY_DATABASE[1:2], indirect=True)


@pytest.fixture
def outbox(request, tmp_path):
    with outbox_database(engine_of(request.param, tmp_path)) as database:
        yield database


def check_takeover(outbox, frozen, before_freezing=lambda _: None):
    other = outbox.store()
    other.store([a_message()])

    def freeze(connection):
        connection.execute(sa.select(outbox.table).with_for_update())
        before_freezing(connection)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(
                eventually, lambda: other.claim_pending(batch_size=1, lease=A_MINUTE)
            ).result()
        connection.execute(sa.select(1))

    # The watch is not entered, because a frozen process cannot interrupt itself.
    with store_call(dt.timedelta(seconds=1)), pytest.raises(OutboxStoreError) as raised:
        frozen.internals.transactions.write(freeze)
    assert raised.value.retryable


@on_servers
def test_the_server_ends_an_idle_transaction(outbox):
    check_takeover(outbox, outbox.store())


@on_postgresql
@pytest.mark.slow
def test_a_relay_ends_a_transaction_that_is_frozen_within_a_statement(outbox, monkeypatch):
    monkeypatch.setattr(claims, "_TERMINATE_EVERY_SECONDS", 0)
    engine = create_async_engine(outbox.engine.url.set(drivername="postgresql+asyncpg"))

    def prepare(connection):
        await_only(connection.connection.driver_connection.prepare("SELECT 42"))

    with contextlib.closing(SqlAlchemyOutboxStore(engine, outbox.table)) as frozen:
        check_takeover(outbox, frozen, prepare)


@on_servers
@pytest.mark.parametrize("own_seconds", [50, 500])
def test_the_applications_limit_is_never_raised_and_is_restored(outbox, own_seconds):
    setting = f"SET SESSION wait_timeout = {own_seconds}"
    query = sa.text("SELECT @@wait_timeout")
    if outbox.engine.dialect.name == "postgresql":
        name = "idle_in_transaction_session_timeout"
        setting = f"SET {name} = '{own_seconds}s'"
        query = sa.text(f"SELECT EXTRACT(EPOCH FROM CAST(current_setting('{name}') AS interval))")
    with outbox.engine.begin() as connection:
        connection.exec_driver_sql(setting)

    with store_call(A_MINUTE):
        limit = outbox.store().internals.transactions.write(lambda inner: inner.scalar(query))

    assert limit == min(own_seconds, 60)
    with outbox.engine.connect() as connection:
        assert connection.scalar(query) == own_seconds


@on_postgresql
def test_terminating_keeps_the_role_and_the_prepared_statements(outbox):
    with outbox.engine.begin() as connection:
        connection.exec_driver_sql("SET LOCAL ROLE pg_monitor")
        connection.connection.driver_connection.execute("SELECT 42", prepare=True)

        terminate_suspended(connection)

        assert connection.scalar(sa.text("SELECT current_user")) == "pg_monitor"
        prepared = connection.scalars(sa.text("SELECT statement FROM pg_prepared_statements"))
        assert "SELECT 42" in prepared.all()
