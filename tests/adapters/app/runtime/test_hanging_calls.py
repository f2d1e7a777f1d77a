"""A process is not live while a connect hangs, but stays live in an outage and behind a lock."""

import asyncio
import datetime as dt
import re
import secrets
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.application.background import loop_factory
from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.outbox.relay import heartbeat, loop
from pragmatic_ddd.application.outbox.sending.timeouts import watchdog
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.testing.messages import a_message, delivered
from pragmatic_ddd_app.runtime.timer_loop import TimerLoop
from pragmatic_ddd_sqlalchemy.connections import store_pool
from pragmatic_ddd_sqlalchemy.connections.timeouts import Checkout
from pragmatic_ddd_sqlalchemy.deliveries import transactions
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.handler_transaction import transaction_watch
from tests.support import servers
from tests.support.durable.fixtures import database, database_named, new_engine
from tests.support.durable.service import (
    HOUR,
    Note,
    Step,
    an_app,
    notes,
    on_postgresql,
    on_servers,
    publish,
    states,
)
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

__all__ = ["database", "database_named", "new_engine"]


@pytest.fixture(autouse=True)
def _short_stall_timeout(monkeypatch):
    """The setting cannot be shorter than a broker's longest call."""
    monkeypatch.setattr(heartbeat, "_stall_seconds", lambda _: 0.2)


def database_detail(app):
    state = app.health().components.get("database")
    return state and state.detail


@pytest.fixture
def broker():
    import redis

    name = f"hanging-{secrets.token_hex(6)}"
    yield {"broker": servers.redis_url(), "topic": name, "group": name}
    with redis.Redis.from_url(servers.redis_url()) as client:
        for key in client.scan_iter(f"*{name}*"):
            client.delete(key)


@on_postgresql
@pytest.mark.service("redis")
@pytest.mark.parametrize("role", ["consume", "relay", "write"])
def test_it_is_not_live_until_a_hanging_connect_has_ended(new_engine, broker, role, monkeypatch):
    monkeypatch.setattr(transactions, "call_timeout", lambda _: dt.timedelta(milliseconds=50))
    # These short timeouts would interrupt the start.
    monkeypatch.setattr(Checkout, "interrupt", lambda _: False)
    may_connect = threading.Event()
    may_connect.set()
    test_thread = threading.current_thread()
    engine = new_engine(poolclass=sa.NullPool)

    @sa.event.listens_for(engine, "do_connect")
    def fetch_token(*_):
        assert threading.current_thread() is test_thread or may_connect.wait(60)

    settings = {"outbox.store-timeout": "50ms", "durable.poll-interval": "50ms"}
    app = an_app(engine, settings, roles=role, **broker)
    app.subscriber("ship", event_type=Step)(lambda _: None)
    with app:
        eventually(lambda: app.health().is_ready)
        may_connect.clear()
        try:
            publish(app, "a1")
            eventually(lambda: database_detail(app), app.health)
            assert database_detail(app).startswith("stalled: a database call has not returned")
            assert app.health_response("/healthz")[1] == 503
        finally:
            may_connect.set()
        eventually(lambda: app.health().is_ready, app.health)


@on_postgresql
@pytest.mark.parametrize("hook", ["creator", "do_connect", "async do_connect"])
def test_it_is_not_live_while_a_handlers_connect_hangs(
    database, new_engine, hook, monkeypatch, caplog
):
    monkeypatch.setattr(transaction_watch, "TIMEOUT_SECONDS", 0.05)
    may_connect = threading.Event()

    def fetch_token(*_):
        assert current_call.get() is None or may_connect.wait(60)

    def connect():
        fetch_token()
        arguments, options = database.dialect.create_connect_args(database.url)
        return database.dialect.connect(*arguments, **options)

    def ship(event: Step, session: orm.Session):
        session.add(Note(label=event.label))

    async def ship_async(event: Step, session: AsyncSession):
        ship(event, session)

    if hook == "creator":
        engine = new_engine(poolclass=sa.NullPool, creator=connect)
    elif hook == "do_connect":
        engine = new_engine(poolclass=sa.NullPool)
        sa.event.listen(engine, "do_connect", fetch_token)
    else:
        url = database.url.set(drivername="postgresql+asyncpg")
        engine = create_async_engine(url, poolclass=sa.NullPool)
        sa.event.listen(engine.sync_engine, "do_connect", fetch_token)
    app = an_app(engine, {"durable.poll-interval": "50ms"})
    app.subscriber("ship", timeout=HOUR)(ship_async if engine.dialect.is_async else ship)
    getattr(engine, "sync_engine", engine).dispose()  # the new pool must be watched too

    def observe():
        try:
            publish(an_app(database), "a1")
            eventually(lambda: database_detail(app), app.health)
            assert app.health_response("/healthz")[1] == 503
        finally:
            monkeypatch.undo()  # the retry has the usual time
            may_connect.set()
        eventually(lambda: notes(database) == ["a1"] and app.health().is_live, app.health)

    async def run():
        async with app:
            await asyncio.to_thread(observe)

    asyncio.run(run())

    assert "creator or a do_connect listener, give it a timeout" in caplog.text


@on_postgresql
def test_a_handlers_wait_for_a_full_pool_is_not_a_stall(database, new_engine, monkeypatch):
    monkeypatch.setattr(transaction_watch, "TIMEOUT_SECONDS", 0.05)
    engine = new_engine(pool_size=1, max_overflow=0, pool_timeout=60)
    app = an_app(engine, {"durable.poll-interval": "50ms"})
    is_called = threading.Event()

    @app.subscriber("ship")
    def ship(event: Step, session: orm.Session):
        is_called.set()
        session.add(Note(label=event.label))

    with app, engine.connect():
        publish(an_app(database), "a1")
        assert is_called.wait(20)
        as_long = watchdog().watching(0.05, lambda: 0.05)
        with as_long:
            eventually(lambda: as_long.timeouts > heartbeat._TIMEOUTS_OF_A_STALL + 1)
        assert (database_detail(app), notes(database)) == (None, [])


@on_postgresql
def test_closing_a_store_does_not_wait_for_a_listener_that_blocks_its_loop(database, monkeypatch):
    monkeypatch.setattr(store_pool, "_JOIN_SECONDS", 0.05)
    monkeypatch.setattr(loop_factory, "_STOP_TIMEOUT_SECONDS", 0.05)
    url = database.url.set(drivername="postgresql+asyncpg")
    pool = store_pool.StorePool(create_async_engine(url, poolclass=sa.NullPool).sync_engine)
    is_blocked = threading.Event()
    may_continue = threading.Event()

    def block():
        is_blocked.set()
        may_continue.wait(60)

    pool.run(lambda engine: engine.connect().close())
    pool._thread.loop.call_soon_threadsafe(block)
    assert is_blocked.wait(20)
    closer = threading.Thread(target=pool.close)
    closer.start()
    try:
        eventually(lambda: not closer.is_alive())
    finally:
        may_continue.set()


def test_the_exit_does_not_wait_again_for_a_relay_that_hangs(new_engine, monkeypatch):
    exit_hooks = []
    monkeypatch.setattr(loop, "call_at_exit", exit_hooks.append)
    monkeypatch.setattr(loop, "_SHUTDOWN_TIMEOUT", dt.timedelta(milliseconds=10))
    monkeypatch.setattr(loop, "_SECOND_SHUTDOWN_TIMEOUT", dt.timedelta(milliseconds=10))
    engine = new_engine(poolclass=sa.NullPool)
    is_hanging = threading.Event()
    may_connect = threading.Event()

    @sa.event.listens_for(engine, "do_connect")
    def fetch_token(*_):
        if threading.current_thread().name == "outbox-relay":
            is_hanging.set()
            may_connect.wait(60)

    with an_app(engine) as app:
        try:
            assert is_hanging.wait(20)
            assert not app._lifecycle.runtime.relay.shutdown(loop._SHUTDOWN_TIMEOUT)
            (exit_hook,) = exit_hooks
            exiting = threading.Thread(target=exit_hook)
            exiting.start()
            eventually(lambda: not exiting.is_alive(), seconds=15)
        finally:
            may_connect.set()


def test_readiness_names_the_database_in_a_service_without_a_broker(new_engine, monkeypatch):
    def fail(*_, **__):
        raise OutboxStoreError("the token has expired")

    app = an_app(new_engine())
    app.subscriber("ship", event_type=Step)(lambda _: None)
    monkeypatch.setattr(SqlAlchemyDeliveryStore, "store_and_claim", fail)

    with app:
        publish(app, "a1")
        expected = "the database is unavailable"
        eventually(lambda: app.health().components["relay"].detail == expected, app.health)


def test_a_wait_for_sqlites_write_lock_is_not_a_stall(database, new_engine, caplog):
    app = an_app(new_engine(connect_args={"timeout": 300}), {"outbox.store-timeout": "50ms"})
    app.store.store([a_message("m1")])
    claimed = app.store.claim_pending(batch_size=1, lease=HOUR)
    with app:
        # An idle relay only reads, so this write stands for one that records its results.
        store = app._lifecycle.wiring.limited_store()
        writer = threading.Thread(target=store.mark_sent, args=[delivered(*claimed)])
        with database.begin() as long_transaction:
            long_transaction.execute(sa.insert(Note).values(label="holds the lock"))
            writer.start()
            eventually(lambda: caplog.text.count("did not complete mark_sent") > 5)
            health = app.health()
        writer.join()

    assert health.is_live, health


@on_servers
@pytest.mark.parametrize("table", ["outbox_message", "durable_delivery", "durable_queue"])
def test_a_wait_for_a_table_lock_is_not_a_stall(database, new_engine, table, monkeypatch):
    # As with mysqlclient, which hides its socket during a statement.
    monkeypatch.setattr(Checkout, "interrupt", lambda _: False)
    monkeypatch.setattr(transactions, "call_timeout", lambda _: dt.timedelta(milliseconds=50))
    monkeypatch.setattr(heartbeat, "_stall_seconds", lambda _: 1)
    settings = {"outbox.store-timeout": "50ms", "outbox.poll-interval": "50ms"}
    app = an_app(new_engine(), settings)
    app.subscriber("ship", event_type=Step)(lambda _: None)
    is_postgresql = database.dialect.name == "postgresql"
    lock = f"LOCK TABLE {table}" if is_postgresql else f"LOCK TABLES {table} WRITE"
    dead_reports = []

    def has_waited_long():
        health = app.health()
        if not health.is_live:
            dead_reports.append(health)
        waited = re.search(r"for (\d+) s", health.components["relay"].detail)
        return waited and int(waited[1]) >= 2

    with app:
        eventually(lambda: app.health().is_ready, app.health)
        writer = an_app(database, roles=[])
        with database.connect() as backup:
            if table == "outbox_message":
                publish(writer, "a1")
            backup.exec_driver_sql(lock)
            try:
                if table != "outbox_message":
                    publish(writer, "a1")
                eventually(has_waited_long, app.health)
            finally:
                backup.invalidate()
        eventually(lambda: states(database) == [("DONE", 0)])

    assert dead_reports == []


@pytest.mark.slow
@on_postgresql
def test_calls_that_time_out_on_a_silent_server_are_not_a_stall(database, new_engine, caplog):
    with TcpGate((database.url.host, database.url.port)) as gate:
        engine = new_engine(database.url.set(port=gate.port), pool_pre_ping=True)
        # The timeout also applies to the schema check at the start, which a busy machine slows.
        app = an_app(engine, {"outbox.store-timeout": "2s"})
        handled = threading.Event()
        app.subscriber("ship", event_type=Step)(lambda _: handled.set())
        with app:
            eventually(lambda: app.health().is_ready)
            stalls = set()

            def has_failed():
                stalls.add(database_detail(app))
                return "failed with" in app.health().components["relay"].detail

            with gate.silent():
                eventually(has_failed, app.health, seconds=60)
            publish(app, "a1")
            assert handled.wait(20)

    assert "did not complete" in caplog.text
    assert stalls == {None}


def test_timers_name_an_error_that_is_not_the_databases(new_engine, monkeypatch):
    def fail(*_):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(TimerLoop, "_poll", fail)

    with an_app(new_engine()) as app:
        eventually(lambda: not app.health().components["timers"].is_ready)
        detail = app.health().components["timers"].detail

    assert detail.endswith("most recently with RuntimeError; see the log")
