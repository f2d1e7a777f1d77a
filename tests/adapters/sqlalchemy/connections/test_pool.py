"""Small and single-connection pools, lost connections, and an unreachable server."""

import datetime as dt
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.pool import QueuePool

from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher,
    EagerPoolConfig,
    OutboxRelay,
    OutboxRelayConfig,
)
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import OutboxMessage, OutboxStatus, Receipt
from pragmatic_ddd.testing.faults import ScriptedPublisher, confirms
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_memory_engine
from pragmatic_ddd_sqlalchemy.connections.store_pool import StorePool
from tests.support import servers
from tests.support.databases import (
    OutboxDatabase,
    mariadb_engine,
    outbox_database,
    postgresql_engine,
)
from tests.support.outbox_builders import eventually, push, seconds


@pytest.mark.service("postgresql")
def test_publishing_takes_no_connection_from_requests_while_it_waits_for_the_broker() -> None:
    small = sa.create_engine(servers.postgresql_url(), pool_size=2, max_overflow=0, pool_timeout=10)
    pool = small.pool
    assert isinstance(pool, sa.QueuePool)
    all_send = threading.Barrier(5)
    in_use: list[int] = []
    is_first_time: dict[int, bool] = {}

    def step(_: OutboxMessage, confirm: object) -> Receipt:
        """Hold all four workers at a barrier while the test inspects the pool."""
        assert callable(confirm)
        if is_first_time.setdefault(threading.get_ident(), True):
            is_first_time[threading.get_ident()] = False
            all_send.wait(20)
            all_send.wait(20)
        receipt: Receipt = confirm()
        return receipt

    with outbox_database(small) as database:
        publisher = ScriptedPublisher(longest_call=seconds(3))
        store = database.store()
        # After the send timeout, a fifth worker would start and reach the barrier.
        config = OutboxRelayConfig(send_timeout=seconds(60))

        def request(number: int) -> None:
            with small.connect() as connection:
                connection.exec_driver_sql("SELECT pg_sleep(0.01)")
            push(eager, a_message(of=str(number)))

        with (
            publisher.always(step),
            EagerOutboxPublisher(
                store=store, publisher=publisher, config=config, pool=EagerPoolConfig(workers=4)
            ) as eager,
            ThreadPoolExecutor(20) as requests,
        ):
            results = list(requests.map(request, range(50)))
            all_send.wait(20)
            in_use.append(pool.checkedout())
            all_send.wait(20)
            assert eager.wait_until_idle(seconds(30))

        assert len(results) == 50, "no request timed out waiting for a connection"
        assert in_use == [0]
        assert pool.checkedout() == 0
        assert len(publisher.delivered) == 50


@pytest.mark.service("postgresql")
def test_a_connection_that_is_in_use_while_the_pool_closes_is_closed_after_its_call() -> None:
    pool = StorePool(sa.create_engine(servers.postgresql_url()), is_separate=True)

    def close_during_call(engine):
        with engine.connect() as connection:
            pool.close()
            connection.exec_driver_sql("SELECT 1")
            return connection.connection.driver_connection

    assert pool.run(close_during_call).closed


def _kill_connections(database: OutboxDatabase) -> None:
    """End every connection in the pool of an engine from the server's side, as a failover does."""
    ask, kill = {
        "postgresql": ("SELECT pg_backend_pid()", "SELECT pg_terminate_backend({})"),
        "mysql": ("SELECT connection_id()", "KILL {}"),
    }[database.engine.dialect.name]
    connections = [database.engine.connect() for _ in range(4)]
    ids = [connection.exec_driver_sql(ask).scalar_one() for connection in connections]
    for connection in connections:
        connection.close()
    other = sa.create_engine(database.engine.url)
    with other.connect() as connection:
        for session_id in ids:
            connection.exec_driver_sql(kill.format(session_id))
    other.dispose()


@pytest.mark.parametrize(
    "service",
    [
        pytest.param("postgresql", marks=pytest.mark.service("postgresql")),
        pytest.param("mariadb", marks=pytest.mark.service("mariadb")),
    ],
)
def test_a_connection_killed_between_claim_and_mark_costs_no_message_and_no_duplicate(
    service: str,
) -> None:
    make_engine = {"postgresql": postgresql_engine, "mariadb": mariadb_engine}[service]
    with outbox_database(make_engine()) as database:
        store = database.store()
        outsider = SqlAlchemyOutboxStore(make_engine(), database.table)
        store.store([a_message("m1"), a_message("m2", of="2")])
        publisher = ScriptedPublisher(longest_call=seconds(1))

        def step(message: OutboxMessage, confirm: object) -> Receipt:
            if message.message_id == "m2":
                _kill_connections(database)
            assert callable(confirm)
            return confirms(message, confirm)

        relay = OutboxRelay(
            store=store,
            publisher=publisher,
            config=OutboxRelayConfig(poll_interval=dt.timedelta(minutes=5)),
        )
        with publisher.always(step), relay:
            eventually(
                lambda: outsider.backlog().pending + outsider.backlog().processing == 0,
                seconds=20,
            )

        assert sorted(publisher.delivered_ids()) == ["m1", "m2"]
        entry = outsider.find("m2")
        outsider.engine.dispose()
        assert entry is not None
        assert (entry.status, entry.attempts) == (OutboxStatus.SENT, 0)


def test_an_unavailable_database_is_retried_with_backoff(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, unreachable_engine: sa.Engine
) -> None:
    store = SqlAlchemyOutboxStore(unreachable_engine)
    metrics = CountingMetrics()
    relay = OutboxRelay(
        store=store, publisher=ScriptedPublisher(longest_call=seconds(1)), metrics=metrics
    )
    pauses: list[float] = []

    def note(pause: dt.timedelta, *, may_be_woken: bool) -> None:
        assert not may_be_woken, "a commit does not shorten the backoff"
        pauses.append(pause.total_seconds())
        if len(pauses) == 12:
            relay.stop()

    monkeypatch.setattr(OutboxRelay, "_sleep", lambda _, *args, **kw: note(*args, **kw))
    begun = time.monotonic()

    relay.run()

    with pytest.raises(OutboxStoreError):
        store.backlog()
    assert time.monotonic() - begun < 60
    assert max(pauses) <= 30
    assert sum(pauses[:3]) < 8 < min(pauses[-3:]), "from about a second to half a minute"
    assert metrics.count("relay_failed") == 12
    assert len([record for record in caplog.records if record.levelno >= logging.WARNING]) == 1


_PIDS = {"postgresql": "SELECT pg_backend_pid()", "mariadb": "SELECT connection_id()"}
_ENDS = {"postgresql": "SELECT pg_terminate_backend({})", "mariadb": "KILL {}"}


def end_pooled(engine: sa.Engine, service: str, count: int) -> None:
    """Fill the pool with connections that the server then ends."""
    connections = [engine.connect() for _ in range(count)]
    try:
        pids = [
            connection.exec_driver_sql(_PIDS[service]).scalar_one() for connection in connections
        ]
    finally:
        for connection in connections:
            connection.close()
    administrator = sa.create_engine(engine.url, poolclass=sa.NullPool)
    with administrator.connect() as connection:
        for pid in pids:
            connection.exec_driver_sql(_ENDS[service].format(pid))


@pytest.mark.parametrize(
    "service",
    [pytest.param(name, marks=pytest.mark.service(name)) for name in ("postgresql", "mariadb")],
)
def test_one_dead_connection_invalidates_the_whole_pool(service: str) -> None:
    engine = postgresql_engine() if service == "postgresql" else mariadb_engine()
    with outbox_database(engine) as database:
        store = database.store()
        end_pooled(engine, service, 5)

        with pytest.raises(OutboxStoreError) as raised:
            store.reschedule()

        assert raised.value.retryable
        assert store.reschedule() == 0
        assert store.backlog().pending == 0


@pytest.mark.service("mariadb")
@pytest.mark.parametrize("isolation_level", ["REPEATABLE READ", "READ COMMITTED"])
def test_a_connection_lost_right_after_a_commit_does_not_leak_from_the_pool(
    isolation_level: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    options: dict[str, Any] = {"pool_reset_on_return": None, "isolation_level": isolation_level}
    engine = sa.create_engine(mariadb_engine().url, **options)
    administrator = sa.create_engine(engine.url, poolclass=sa.NullPool)
    commit = engine.dialect.do_commit

    def commit_and_lose(connection: Any) -> None:  # noqa: ANN401  # a driver's, of any kind
        commit(connection)
        with administrator.connect() as killer:
            killer.exec_driver_sql(f"KILL {connection.thread_id()}")

    with outbox_database(engine) as database:
        store = database.store()
        monkeypatch.setattr(engine.dialect, "do_commit", commit_and_lose)
        store.backlog()
        monkeypatch.undo()

        assert isinstance(engine.pool, QueuePool)
        assert engine.pool.checkedout() == 0
        engine.dispose()  # of the lost one


@pytest.mark.service("mariadb")
def test_the_applications_isolation_level_is_unchanged() -> None:
    engine = sa.create_engine(
        mariadb_engine().url, isolation_level="SERIALIZABLE", pool_size=1, max_overflow=0
    )
    with outbox_database(engine) as database:
        store = database.store()
        store.reschedule()
        store.backlog()
        with engine.connect() as connection:
            own_level = connection.get_isolation_level()  # asks the server

        assert own_level == "SERIALIZABLE"


@pytest.mark.parametrize(("run", "threads"), [(OutboxRelay.run, 1), (OutboxRelay.run_once, 4)])
def test_the_transaction_of_a_slow_handler_is_not_rolled_back(run, threads, request):
    engine = create_memory_engine()
    request.addfinalizer(engine.dispose)
    store, publisher = SqlAlchemyOutboxStore(engine), ScriptedPublisher(side_by_side=threads)
    store.table.create(engine)
    store.store([a_message("first", of="a"), a_message("slow", of="a")])
    config = OutboxRelayConfig(send_timeout=seconds(0.05))
    relay = OutboxRelay(store=store, publisher=publisher, config=config)

    def handle(_, confirm):
        relay.stop()
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE effect AS SELECT 7")
            time.sleep(0.5)
        return confirm()

    publisher.on("slow", handle)
    run(relay)

    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT * FROM effect").scalar() == 7
