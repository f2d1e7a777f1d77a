"""Inboxes when their database fails or goes silent, on sync and async drivers."""

import contextlib
import pickle
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import sessionmaker
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd.application.background.loop_factory import LoopThread
from pragmatic_ddd.errors import InboxUnavailableError, OutboxStoreError
from pragmatic_ddd.ports import Handling
from pragmatic_ddd.testing.inbox import an_arrival
from pragmatic_ddd_sqlalchemy import make_sqlite_safe
from pragmatic_ddd_sqlalchemy.connections import timeouts
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from pragmatic_ddd_sqlalchemy.handler_transaction import transaction_watch
from pragmatic_ddd_sqlalchemy.primitives.event_loops import (
    call_on,
    close_connections,
    sleep,
)
from tests.services.disposable import disposable
from tests.support.inboxes import InboxDatabase, inbox_database
from tests.support.outbox_builders import eventually
from tests.support.sqlalchemy.outboxes import engine_of, set_on_connect
from tests.support.tcp_gate import TcpGate

_SERVICES = {"postgresql": "postgresql", "mysql": "mariadb", "sqlite": "sqlite"}


def on(*drivers, slow=()):
    def param(driver):
        service = _SERVICES[driver.partition("+")[0]]
        marks = [] if service == "sqlite" else [pytest.mark.service(service)]
        return pytest.param(driver, marks=marks + [pytest.mark.slow] * (driver in slow))

    return pytest.mark.parametrize("driver", [param(driver) for driver in (*drivers, *slow)])


_MAIN = ("postgresql+psycopg", "mysql+pymysql", "postgresql+asyncpg")
_OTHERS = (
    "postgresql+psycopg2",
    "postgresql+pg8000",
    "postgresql+psycopg_async",
    "mysql+asyncmy",
    "mysql+aiomysql",
)
on_servers = on(*_MAIN, slow=_OTHERS)
on_one_server = on(_MAIN[0], slow=(*_MAIN[1:], *_OTHERS))
on_all = on(*_MAIN, "sqlite+pysqlite", "sqlite+aiosqlite", slow=_OTHERS)


@attrs.define
class Consumer:
    """An inbox that connects through a gate, and a direct connection to its database."""

    database: InboxDatabase
    gate: TcpGate
    loop: LoopThread
    url: sa.URL
    engines: list = attrs.Factory(list)
    sessions: object = None
    inbox: object = None

    def connect(self, *, watermark=False, **options):
        if self.url.get_dialect().is_async:
            engine = create_async_engine(self.url, **options).sync_engine
        else:
            engine = sa.create_engine(self.url, **options)
        self.engines.append(make_sqlite_safe(engine))
        make = self.database.watermark_inbox if watermark else self.database.message_inbox
        self.sessions = sessionmaker(engine)
        self.inbox = make(self.sessions)
        return engine

    def run(self, function, *arguments):
        if self.url.get_dialect().is_async:
            return call_on(self.loop.loop, greenlet_spawn(function, *arguments))
        return function(*arguments)

    def handle(self, handler=None, of="event"):
        def write(session):
            self.database.write(session, of)
            if handler is not None:
                handler(session)

        return self.run(self.inbox.handle, an_arrival(of=of), write)

    def fill_pool(self):
        def fill():
            with self.engines[-1].connect(), self.engines[-1].connect():
                pass

        self.run(fill)
        self.handle(of="before")

    def by_backend(self, **statements):
        return statements[self.url.get_backend_name()]

    def kill(self, session, *, silently=False):
        query = self.by_backend(postgresql="pg_backend_pid()", mysql="connection_id()")
        number = session.scalar(sa.text(f"SELECT {query}"))
        if silently:
            self.gate.drop_open_connections()
        with self.database.engine.connect() as other:
            other.exec_driver_sql(
                self.by_backend(
                    postgresql=f"SELECT pg_terminate_backend({number}, 20000)",
                    mysql=f"KILL {number}",
                )
            )

    def close(self):
        # pg8000 leaks its socket if the connection is cut during the handshake.
        if self.url.get_driver_name() == "pg8000":
            for thread in threading.enumerate():
                if thread.name == "inbox-probe":
                    thread.join(timeout=20)
        self.gate.cut()
        for engine in self.engines:
            if engine.dialect.is_async:
                call_on(self.loop.loop, close_connections(engine.pool))
            else:
                engine.dispose()
        self.loop.stop()


@pytest.fixture
def consumer(driver, tmp_path):
    direct = engine_of(_SERVICES[driver.partition("+")[0]], tmp_path)
    url = direct.url.set(drivername=driver)
    with inbox_database(direct) as database, TcpGate((url.host, url.port)) as gate:
        url = url.set(host="127.0.0.1", port=gate.port) if url.host else url
        consumer = Consumer(database, gate, LoopThread("test-inbox"), url)
        with contextlib.closing(consumer):
            consumer.connect()
            yield consumer


@pytest.fixture
def short_timeout(monkeypatch):
    """Shorten the timeout within a block, so that a loaded machine cannot fail other steps."""

    @contextlib.contextmanager
    def shortened():
        with monkeypatch.context() as patch:
            patch.setattr(transaction_watch, "TIMEOUT_SECONDS", 0.5)
            probe = timeouts.InterruptibleConnections.probe
            patch.setattr(
                timeouts.InterruptibleConnections,
                "probe",
                lambda self, session, _: probe(self, session, 20),
            )
            yield

    return shortened


def select_one(session):
    session.execute(sa.text("SELECT 1"))


def assert_applied_once(consumer):
    consumer.handle()
    assert consumer.database.committed_effects().count("event") == 1


@on_servers
@pytest.mark.parametrize("watermark", [False, True], ids=["rows", "watermark"])
def test_lost_and_refused_connections_are_outages(consumer, watermark):
    consumer.connect(watermark=watermark)
    consumer.handle(of="before")

    with consumer.gate.shut():
        for _ in range(4):
            with pytest.raises(InboxUnavailableError):
                consumer.handle()

    assert_applied_once(consumer)


@on_servers
def test_refused_login_is_an_outage(consumer):
    consumer.url = consumer.url.set(username="unknown_user")
    options = {}
    dialect = consumer.database.engine.dialect
    if consumer.url.get_driver_name() == "asyncmy" and not dialect.is_mariadb:
        # Otherwise asyncmy abandons a login without TLS before MySQL can reject the user.
        options["allow_public_key_retrieval"] = True
    consumer.connect(connect_args=options)

    # MySQL gives an unknown user a random authentication plugin, which may be a disabled one.
    with pytest.raises(InboxUnavailableError, match=r"unknown_user|Plugin .* is not loaded"):
        consumer.handle()


@on_all
def test_exhausted_pool_is_an_outage(consumer):
    pool = sa.AsyncAdaptedQueuePool if consumer.url.get_dialect().is_async else sa.QueuePool
    engine = consumer.connect(poolclass=pool, pool_size=1, max_overflow=0, pool_timeout=0.01)
    held = consumer.run(engine.connect)

    with pytest.raises(InboxUnavailableError, match="QueuePool limit"):
        consumer.handle()

    consumer.run(held.close)


@on_all
def test_read_only_database_is_an_outage(consumer):
    statement = consumer.by_backend(
        postgresql="SET TRANSACTION READ ONLY",
        mysql="START TRANSACTION READ ONLY",
        sqlite="PRAGMA query_only = ON",
    )
    sa.event.listen(
        consumer.connect(), "begin", lambda connection: connection.exec_driver_sql(statement)
    )

    for _ in range(4):
        with pytest.raises(InboxUnavailableError, match=r"(?i)read.?only"):
            consumer.handle()


@on_all
def test_missing_table_is_an_outage_that_names_the_fix(consumer):
    consumer.database.messages.drop(consumer.database.engine)

    with pytest.raises(InboxUnavailableError, match=r"inbox_ddl\(\)") as caught:
        consumer.handle()

    assert caught.value.retryable
    assert isinstance(caught.value, RefusedByDatabaseError) or consumer.url.host is None
    assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)


@on("postgresql+psycopg", "sqlite+pysqlite")
def test_lock_timeout_of_a_duplicate_is_an_outage(consumer):
    first = consumer.database.message_inbox()
    statement = consumer.by_backend(
        postgresql="SET lock_timeout = 1; COMMIT", sqlite="PRAGMA busy_timeout = 1"
    )
    set_on_connect(consumer.connect(), statement)

    def deliver_again(_):
        with pytest.raises(InboxUnavailableError, match="lock"):
            consumer.handle()

    assert first.handle(an_arrival(of="event"), deliver_again) is Handling.HANDLED


@on("sqlite+pysqlite")
def test_storage_that_only_the_handler_fills_stops_being_an_outage(consumer):
    set_on_connect(consumer.connect(), "PRAGMA max_page_count = 1")

    outages = []
    for _ in range(4):
        with pytest.raises((DBAPIError, OutboxStoreError), match="disk is full") as caught:
            consumer.handle(lambda session: consumer.database.write(session, "x" * 100_000))
        outages.append(isinstance(caught.value, InboxUnavailableError))

    assert outages == [True, True, False, False]


@on("postgresql+psycopg")
@pytest.mark.parametrize("timing", ["IMMEDIATE", "DEFERRED"], ids=["mark", "commit"])
def test_full_disk_for_the_inbox_itself_stays_an_outage(consumer, timing):
    table = consumer.database.messages.name
    with consumer.database.engine.begin() as connection:
        connection.exec_driver_sql(
            f"CREATE FUNCTION {table}_full() RETURNS trigger LANGUAGE plpgsql AS "
            "'BEGIN RAISE disk_full; END'; "
            f"CREATE CONSTRAINT TRIGGER is_full AFTER INSERT ON {table} INITIALLY {timing} "
            f"FOR EACH ROW EXECUTE FUNCTION {table}_full()"
        )

    try:
        for _ in range(4):
            with pytest.raises(InboxUnavailableError, match="disk_full"):
                consumer.handle()
    finally:
        with consumer.database.engine.begin() as connection:
            connection.exec_driver_sql(f"DROP FUNCTION {table}_full CASCADE")


@on("postgresql+psycopg")
def test_key_that_the_column_rejects_is_not_an_outage(consumer):
    with consumer.database.engine.begin() as connection:
        table = consumer.database.messages.name
        connection.exec_driver_sql(f"ALTER TABLE {table} ALTER message_id TYPE varchar(50)")

    with pytest.raises(RefusedByDatabaseError) as caught:
        consumer.handle(of="x" * 100)

    assert not isinstance(caught.value, InboxUnavailableError)


@on_all
def test_failed_statement_of_the_handler_is_not_an_outage(consumer):
    with pytest.raises(DBAPIError) as caught:
        consumer.handle(lambda session: session.execute(sa.text("SELECT * FROM missing_table")))

    assert not isinstance(caught.value, InboxUnavailableError)


@on("postgresql+psycopg")
@pytest.mark.parametrize("error", [LookupError, RefusedByDatabaseError])
def test_session_listener_that_rejects_the_event_is_not_an_outage(consumer, error):
    @sa.event.listens_for(consumer.sessions, "after_begin")
    def select_tenant(_session, _transaction, connection):
        if error is LookupError:
            raise error
        connection.exec_driver_sql("SET LOCAL ROLE unknown_tenant")

    with pytest.raises(error) as caught:
        consumer.handle()

    assert not isinstance(caught.value, InboxUnavailableError)


@on("postgresql+psycopg")
def test_connection_lost_in_a_session_listener_is_an_outage(consumer):
    @sa.event.listens_for(consumer.sessions, "after_begin")
    def lose(_session, _transaction, connection):
        consumer.kill(connection)
        select_one(connection)

    for _ in range(4):
        with pytest.raises(InboxUnavailableError):
            consumer.handle()


@on_servers
def test_outage_during_the_handler_keeps_the_sqlalchemy_error_type(consumer):
    with contextlib.ExitStack() as outage:

        def lose_the_database(session):
            outage.enter_context(consumer.gate.shut())
            select_one(session)

        with pytest.raises(InboxUnavailableError) as caught:
            consumer.handle(lose_the_database)

    assert isinstance(caught.value, DBAPIError)
    assert caught.value.connection_invalidated
    assert_applied_once(consumer)


@on_servers
@pytest.mark.parametrize("step", ["handler", "commit"])
def test_connection_that_is_lost_every_time_stops_being_an_outage(consumer, step):
    def kill(session):
        consumer.kill(session)
        if step == "handler":
            select_one(session)

    outages = []
    for _ in range(4):
        with pytest.raises((DBAPIError, OutboxStoreError)) as caught:
            consumer.handle(kill)
        outages.append(isinstance(caught.value, InboxUnavailableError))

    assert outages == [True, True, False, False]
    with pytest.raises(InboxUnavailableError):
        consumer.handle(kill, of="another")


@on_servers
@pytest.mark.parametrize("pre_ping", [False, True], ids=["no ping", "pre-ping"])
def test_silent_pool_is_replaced_after_one_timeout(consumer, short_timeout, pre_ping, caplog):
    consumer.connect(pool_pre_ping=pre_ping)
    consumer.fill_pool()
    consumer.gate.drop_open_connections()

    with short_timeout(), contextlib.suppress(InboxUnavailableError):
        consumer.handle()

    eventually(lambda: "reconnecting" in caplog.text)  # logged by the probe's thread
    assert_applied_once(consumer)


@on_servers
def test_silent_mark_releases_its_lock(consumer, short_timeout):
    if consumer.url.get_driver_name() == "pymysql":
        # MySQL offers TLS, which would hide the request from the gate.
        consumer.connect(connect_args={"ssl_disabled": True})
    consumer.fill_pool()
    consumer.gate.drop_open_connections(at_request=b"-stalls")

    with short_timeout(), pytest.raises(InboxUnavailableError):
        consumer.handle(of="it-stalls")

    assert consumer.handle(of="it-stalls") is Handling.HANDLED


@on_one_server
@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_silent_end_of_the_transaction_is_an_outage(consumer, short_timeout, ending):
    def go_silent(_):
        consumer.gate.drop_open_connections()
        if ending == "rollback":
            raise LookupError

    consumer.fill_pool()
    with short_timeout(), pytest.raises(InboxUnavailableError):
        consumer.handle(go_silent)

    assert_applied_once(consumer)


@on_one_server
def test_lock_of_a_lost_session_is_released_once_the_server_is_reachable(consumer):
    with contextlib.ExitStack() as outage:

        def lose_only_this_end(session):
            consumer.gate.drop_open_connections()
            outage.enter_context(refusing(consumer))
            session.connection().invalidate()

        with pytest.raises(InboxUnavailableError):
            consumer.handle(lose_only_this_end)

    assert_applied_once(consumer)


@contextlib.contextmanager
def refusing(consumer):
    """Fail new connections, and leave the server's end of the open ones as it is."""

    def refuse(*_):
        raise ConnectionRefusedError

    sa.event.listen(consumer.engines[-1], "do_connect", refuse)
    yield
    sa.event.remove(consumer.engines[-1], "do_connect", refuse)


@on_one_server
def test_handler_stops_waiting_for_a_session_that_no_longer_exists(consumer, short_timeout, caplog):
    def wait_for_the_old_primary(session):
        consumer.kill(session, silently=True)
        select_one(session)

    consumer.fill_pool()
    with short_timeout(), pytest.raises(InboxUnavailableError):
        consumer.handle(wait_for_the_old_primary)

    eventually(lambda: "no longer exists" in caplog.text)  # logged by the probe's thread
    assert_applied_once(consumer)


@pytest.fixture
def probes(monkeypatch):
    """The results of the probes so far. A probe has time to connect on a loaded machine."""
    states, probe = [], timeouts.InterruptibleConnections.probe

    def record(connections, session, _):
        states.append(probe(connections, session, 20))
        return states[-1]

    monkeypatch.setattr(timeouts.InterruptibleConnections, "probe", record)
    return states


def wait_until(condition):
    """Wait inside a transaction of the inbox, without blocking an event loop."""
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        sleep(0.02)


def assert_duplicate_waits(consumer, probes):
    is_inside = threading.Event()

    def wait_for_probes(_):
        is_inside.set()
        wait_until(lambda: probes.count(timeouts.SessionState.BUSY) >= 2)

    with ThreadPoolExecutor(1) as thread:
        first = thread.submit(consumer.handle, wait_for_probes)
        eventually(is_inside.is_set)

        assert consumer.handle() is Handling.REPEATED
        assert first.result() is Handling.HANDLED


@on_servers
@pytest.mark.parametrize(
    "is_pooled", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["direct", "pooler"]
)
def test_slow_handler_and_waiting_duplicate_are_not_interrupted(
    consumer, probes, monkeypatch, is_pooled
):
    if is_pooled:  # a pooler hides the session's id
        monkeypatch.setattr(timeouts, "_handshake_id", lambda _: 0)
    consumer.fill_pool()
    monkeypatch.setattr(transaction_watch, "TIMEOUT_SECONDS", 3 if is_pooled else 0.5)

    assert_duplicate_waits(consumer, probes)


@on("postgresql+psycopg")
@pytest.mark.parametrize(
    "setting",
    ["role = pg_write_all_data", pytest.param("track_activities = off", marks=pytest.mark.slow)],
)
def test_duplicate_is_not_interrupted_if_the_server_hides_its_activity(
    consumer, probes, monkeypatch, setting
):
    with consumer.database.engine.begin() as connection:
        connection.exec_driver_sql(f"GRANT SELECT ON {consumer.database.messages.name} TO PUBLIC")
        connection.exec_driver_sql(f"GRANT SELECT ON {consumer.database.effects.name} TO PUBLIC")
    set_on_connect(consumer.connect(), f"SET {setting}; COMMIT")
    consumer.fill_pool()
    monkeypatch.setattr(transaction_watch, "TIMEOUT_SECONDS", 0.5)

    assert_duplicate_waits(consumer, probes)


@on("postgresql+asyncpg", slow=["postgresql+psycopg"])
def test_slow_listener_after_the_commit_is_not_interrupted(consumer, probes, monkeypatch, caplog):
    consumer.fill_pool()
    monkeypatch.setattr(transaction_watch, "TIMEOUT_SECONDS", 0.5)

    @sa.event.listens_for(consumer.sessions, "after_commit")
    def wait_for_probes(_):
        before = len(probes)
        wait_until(lambda: len(probes) >= before + 2 or "reconnecting" in caplog.text)

    assert consumer.handle() is Handling.HANDLED
    assert "reconnecting" not in caplog.text


@on(slow=["postgresql+psycopg", "mysql+pymysql"])
def test_slow_handler_is_not_interrupted_if_a_replica_answers_the_probe(
    consumer, probes, monkeypatch, tmp_path
):
    name = consumer.by_backend(postgresql="postgresql-cdc", mysql="mariadb-cdc")
    with disposable(name, tmp_path / "replica") as replica:
        url = sa.make_url(replica.url).set(drivername=consumer.url.drivername)
        direct = sa.create_engine(url, poolclass=sa.NullPool)
        if name == "postgresql-cdc":
            replica.stop()
            (tmp_path / "replica/data/standby.signal").touch()
            replica.start()
        else:
            with direct.connect() as connection:
                connection.exec_driver_sql("SET GLOBAL read_only = ON")
        consumer.fill_pool()
        monkeypatch.setattr(transaction_watch, "TIMEOUT_SECONDS", 0.5)

        @sa.event.listens_for(consumer.engines[-1], "do_connect")
        def balance(dialect, _record, _arguments, options):
            options.update(dialect.create_connect_args(url)[1])

        assert consumer.handle(lambda _: wait_until(lambda: len(probes) >= 2)) is Handling.HANDLED
        assert set(probes) == {timeouts.SessionState.UNKNOWN}


@on(slow=["postgresql+psycopg", "mysql+pymysql"])
def test_server_that_shuts_down_in_the_handler_is_an_outage(driver, tmp_path):
    name = "postgresql-cdc" if driver.startswith("postgresql") else "mariadb-cdc"
    with disposable(name, tmp_path / "server") as server:
        engine = sa.create_engine(sa.make_url(server.url).set(drivername=driver))

        def restart(session):
            server.stop()
            server.start()
            select_one(session)

        with inbox_database(engine) as database:
            inbox = database.message_inbox()
            with pytest.raises(InboxUnavailableError):
                inbox.handle(an_arrival(), restart)
            server.stop()
            for _ in range(4):
                with pytest.raises(InboxUnavailableError):
                    inbox.handle(an_arrival(), select_one)
            server.start()

            assert inbox.handle(an_arrival(), select_one) is Handling.HANDLED
