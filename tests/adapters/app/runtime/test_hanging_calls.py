"""A process is not live while one database call hangs, but stays live in an outage."""

import datetime as dt
import secrets
import threading

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox.relay import heartbeat
from pragmatic_ddd_app.runtime.timer_loop import TimerLoop
from pragmatic_ddd_sqlalchemy.deliveries import transactions
from tests.support import servers
from tests.support.durable.fixtures import database, database_named, new_engine
from tests.support.durable.service import Note, Step, an_app, on_postgresql, publish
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


@pytest.mark.service("redis")
@pytest.mark.parametrize("role", ["consume", "relay", "write"])
def test_it_is_not_live_until_a_hanging_connect_has_ended(new_engine, broker, role, monkeypatch):
    monkeypatch.setattr(transactions, "call_timeout", lambda _: dt.timedelta(milliseconds=50))
    may_connect = threading.Event()
    may_connect.set()
    test_thread = threading.current_thread()
    engine = new_engine(poolclass=sa.NullPool)

    @sa.event.listens_for(engine, "do_connect")
    def fetch_token(*_):
        assert threading.current_thread() is test_thread or may_connect.wait(60)

    settings = {"outbox.store-timeout": "50ms", "durable.poll-interval": "50ms"}
    app = an_app(engine, settings, roles=role, **broker)
    # SQLite stands in for a server, on which these short timeouts would interrupt the start.
    app.store.internals.is_embedded = False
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


def test_a_wait_for_sqlites_write_lock_is_not_a_stall(database, new_engine, caplog):
    app = an_app(new_engine(connect_args={"timeout": 300}), {"outbox.store-timeout": "50ms"})
    with app:
        # An idle relay only reads, so this write stands for one that records its results.
        store = app._lifecycle.wiring.limited_store()
        writer = threading.Thread(target=store.update_inbox, args=[lambda _: None])
        with database.begin() as long_transaction:
            long_transaction.execute(sa.insert(Note).values(label="holds the lock"))
            writer.start()
            eventually(lambda: caplog.text.count("did not complete update_inbox") > 5)
            health = app.health()
        writer.join()

    assert health.is_live, health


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
