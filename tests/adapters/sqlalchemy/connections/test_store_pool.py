"""A store's separate pool reuses few connections, and closes those that it does not need."""

import contextlib
import os
import signal
import threading
import types
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd_sqlalchemy.connections import shrinking_pool, store_pool
from pragmatic_ddd_sqlalchemy.connections.store_pool import StorePool
from pragmatic_ddd_sqlalchemy.primitives.event_loops import sleep
from tests.support import servers
from tests.support.forked import fork
from tests.support.outbox_builders import DEADLINE, eventually

pytestmark = pytest.mark.service("postgresql")
both_drivers = pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """The clock by which connections age. The cleaner checks it every 10 ms."""
    clock = types.SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(shrinking_pool, "time", clock)
    monkeypatch.setattr(store_pool, "_CHECKS_PER_IDLE_PERIOD", 3000)
    return clock


@pytest.fixture
def server():
    url = servers.postgresql_url()
    engine = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        yield connection


@pytest.fixture
def make_pool():
    with contextlib.ExitStack() as cleanup:

        def make(driver="psycopg", *, is_separate=True, **options):
            url = sa.make_url(servers.postgresql_url()).set(drivername=f"postgresql+{driver}")
            if driver == "asyncpg":
                engine = create_async_engine(url, **options).sync_engine
            else:
                engine = sa.create_engine(url, **options)
                cleanup.callback(engine.dispose)
            return cleanup.enter_context(contextlib.closing(StorePool(engine, is_separate)))

        yield make


def session_id(engine):
    with engine.connect() as connection:
        return connection.exec_driver_sql("SELECT pg_backend_pid()").scalar_one()


def still_open(server, sessions):
    return set(sessions) & set(server.scalars(sa.text("SELECT pid FROM pg_stat_activity")))


def wait_until_closed(server, sessions):
    eventually(lambda: not still_open(server, sessions))


@contextlib.contextmanager
def held(pool, count):
    """Keep concurrent calls waiting with a connection each, and yield their session ids."""
    sessions: list[int] = []
    release = threading.Event()

    def hold(engine):
        with engine.connect() as connection:
            sessions.append(connection.exec_driver_sql("SELECT pg_backend_pid()").scalar_one())
            while not release.is_set():
                sleep(0.005)
            connection.exec_driver_sql("SELECT 1")

    with ThreadPoolExecutor(count) as threads:
        calls = [threads.submit(pool.run, hold) for _ in range(count)]
        try:
            eventually(lambda: len(sessions) == count)
            yield sessions
        finally:
            release.set()
    for call in calls:
        call.result()


def burst(pool):
    with held(pool, 3) as sessions:
        return sessions


@both_drivers
def test_polls_keep_their_connection_and_the_others_close(make_pool, driver, server, clock):
    pool = make_pool(driver)
    first = pool.run(session_id)
    sessions = burst(pool)

    for _ in range(6):
        clock.now += 10
        assert pool.run(session_id) == first

    eventually(lambda: still_open(server, sessions) == {first})


@both_drivers
def test_an_unused_pool_closes_everything_and_remains_usable(make_pool, driver, server, clock):
    pool = make_pool(driver)
    for _ in range(2):
        session = pool.run(session_id)
        cleaner = pool._cleaner

        clock.now += 30

        cleaner.join(DEADLINE.total_seconds())
        assert not cleaner.is_alive()
        wait_until_closed(server, [session])


@pytest.mark.parametrize(("recent_calls", "connections"), [(1, 1), (20, 2)])
def test_overlapping_calls_take_turns_only_in_a_quiet_pool(
    make_pool, monkeypatch, recent_calls, connections
):
    pool = make_pool()
    for _ in range(recent_calls):
        pool.run(session_id)

    with contextlib.ExitStack() as first_call:
        [first] = first_call.enter_context(held(pool, 1))
        monkeypatch.setattr(shrinking_pool, "sleep", lambda _: first_call.close())
        second = pool.run(session_id)

    assert len({first, second}) == connections


def test_a_long_call_and_the_application_keep_their_connections(make_pool, server, clock):
    pool = make_pool()
    application_session = session_id(pool.engine)
    with held(pool, 1) as [busy]:
        spare = pool.run(session_id)
        clock.now += 30
        wait_until_closed(server, [spare])

    assert pool.run(session_id) == busy
    assert session_id(pool.engine) == application_session


def test_concurrent_first_calls_wait_for_the_dialect_and_leave_no_spares(make_pool, server):
    pool = make_pool()
    all_connect = threading.Barrier(3, timeout=DEADLINE.total_seconds())
    used_pools = set()

    def connect(engine):
        used_pools.add(engine.pool)
        all_connect.wait()
        with engine.connect() as connection:
            all_connect.wait()
            return connection.exec_driver_sql("SELECT pg_backend_pid()").scalar_one()

    with ThreadPoolExecutor(3) as threads:
        sessions = list(threads.map(pool.run, [connect] * 3))

    assert len(used_pools) == 1
    wait_until_closed(server, sessions)


@both_drivers
def test_losing_all_connections_fails_only_one_call(make_pool, driver, server):
    pool = make_pool(driver)
    pool.run(session_id)
    lost = burst(pool)
    for session in lost:
        # Wait for the process, because it leaves pg_stat_activity before its socket closes.
        assert server.scalar(sa.select(sa.func.pg_terminate_backend(session, 20_000)))

    with pytest.raises(sa.exc.DBAPIError):
        pool.run(session_id)

    assert set(burst(pool)).isdisjoint(lost)


@both_drivers
def test_the_limit_and_the_timeout_of_the_engine_apply(make_pool, driver):
    pool = make_pool(driver, pool_size=1, max_overflow=1, pool_timeout=0.01)
    first = pool.run(session_id)

    with held(pool, 2), pytest.raises(sa.exc.TimeoutError, match="all 2 connection"):
        pool.run(session_id)

    assert pool.run(session_id) == first


@both_drivers
def test_close_ends_the_connections_and_the_cleaner(make_pool, driver, server):
    pool = make_pool(driver)
    pool.run(session_id)
    sessions = burst(pool)
    cleaner = pool._cleaner

    pool.close()

    eventually(lambda: not cleaner.is_alive())
    wait_until_closed(server, sessions)


@pytest.mark.parametrize("options", [{"poolclass": sa.NullPool}, {"is_separate": False}])
def test_a_store_without_pooled_connections_of_its_own_has_no_cleaner(make_pool, options):
    pool = make_pool(**options)

    burst(pool)

    assert pool._cleaner is None


def test_a_forked_child_closes_only_its_own_connections(make_pool, clock):
    pool = make_pool()
    parent_session = pool.run(session_id)

    child = fork()
    if child == 0:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(int(DEADLINE.total_seconds()))
            assert pool.run(session_id) != parent_session
            clock.now += 30
            eventually(lambda: pool._cleaner is None)
            os._exit(0)
        finally:
            os._exit(1)

    assert os.waitpid(child, 0)[1] == 0
    assert pool.run(session_id) == parent_session
