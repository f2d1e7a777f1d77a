"""The MySQL and MariaDB connections of a store's separate pool are set up once."""

import contextlib
import datetime as dt
import logging
import types
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.outbox import current_store_call
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered, failed
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.backends.mysql import (
    connections as mysql_connections,
)
from pragmatic_ddd_sqlalchemy.backends.mysql import (
    session_settings,
)
from pragmatic_ddd_sqlalchemy.connections import store_pool
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from pragmatic_ddd_sqlalchemy.durable.tables import durable_tables
from pragmatic_ddd_sqlalchemy.store.notifications import store_call
from tests.support.databases import mariadb_engine, outbox_database
from tests.support.sqlalchemy.statements import statements_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("mariadb")
every_driver = pytest.mark.parametrize("driver", ["pymysql", "aiomysql", "asyncmy"])

SETTINGS = sa.text("""SELECT @@autocommit, @@wait_timeout,
    /*!80003 @@transaction_isolation */ /*M! @@tx_isolation */""")
SESSION_ID = sa.select(sa.func.connection_id())
WAIT_TIMEOUT = sa.text("SELECT @@wait_timeout")


@pytest.fixture
def outbox():
    with outbox_database(mariadb_engine()) as database:
        yield database


@pytest.fixture
def new_store(outbox):
    with contextlib.ExitStack() as cleanup:

        def create(driver="pymysql", **options):
            create_engine = sa.create_engine if driver == "pymysql" else create_async_engine
            engine = create_engine(outbox.engine.url.set(drivername=f"mysql+{driver}"), **options)
            store = SqlAlchemyOutboxStore(engine, outbox.table, separate_pool=True)
            cleanup.callback(store.engine.dispose)
            cleanup.callback(store.close)
            return store

        yield create


@pytest.fixture
def results(outbox):
    store = outbox.store()
    store.store([a_message()])
    return delivered(*store.claim_pending(batch_size=1, lease=A_MINUTE))


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """The clock by which a connection is busy or idle."""
    clock = types.SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(session_settings, "time", clock)
    return clock


def scalar(query):
    return lambda connection: connection.scalar(query)


def keep_busy(store, timeout=A_MINUTE):
    """Write until the connection keeps its idle limit, and return its session id."""
    with store_call(timeout):
        for _ in range(10):
            session_id = store.internals.transactions.write(scalar(SESSION_ID))
    return session_id


def round_trips(transactions, call):
    """Count what the server receives while ``call`` runs one statement."""

    def received(connection):
        return int(connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Questions'").one()[1])

    first = transactions.read(received)
    before = transactions.read(received)
    call(scalar(SESSION_ID))
    return transactions.read(received) - before - (before - first)


def is_connected(outbox, session_id):
    query = sa.text("SELECT 1 FROM information_schema.processlist WHERE id = :id")
    with outbox.engine.connect() as connection:
        return connection.scalar(query, {"id": session_id}) is not None


def statuses(outbox):
    with outbox.engine.connect() as connection:
        return connection.scalars(sa.select(outbox.table.c.status)).all()


def on_checkout(engine, statement):
    @sa.event.listens_for(engine, "checkout")
    def execute(connection, *_):
        with connection.cursor() as cursor:
            cursor.execute(statement())


def on_begin(engine, statement):
    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql(statement()))


@every_driver
def test_the_outbox_store_sends_no_settings_and_no_empty_endings(new_store, driver):
    store = new_store(driver)
    transactions = store.internals.transactions
    keep_busy(store)

    def single(work):
        transactions.single(work, otherwise=transactions.write)

    with store_call(A_MINUTE):
        assert round_trips(transactions, single) == 1
        assert round_trips(transactions, transactions.read) == 3
        assert round_trips(transactions, transactions.write) == 3


def test_the_delivery_store_sends_no_settings_and_no_empty_endings(outbox):
    transactions = DeliveryTransactions(outbox.engine, durable_tables(sa.MetaData()), A_MINUTE)
    with contextlib.closing(transactions):
        limits = {transactions.write(scalar(WAIT_TIMEOUT)) for _ in range(10)}

        assert limits == {15}
        assert round_trips(transactions, transactions.single) == 1
        assert round_trips(transactions, transactions.read) == 3
        assert round_trips(transactions, transactions.write) == 3


def test_the_applications_connections_keep_their_settings(outbox, new_store):
    store = new_store(isolation_level="SERIALIZABLE", pool_size=1, max_overflow=0)
    with store.engine.connect() as connection:
        original = connection.execute(SETTINGS).one()

    keep_busy(store)

    assert store.internals.transactions.read(scalar(sa.text("SELECT @@autocommit"))) == 1
    with store.engine.connect() as connection:
        assert connection.execute(SETTINGS).one() == original
        store.store_in(connection, [a_message()])
    assert store.backlog().pending == 0


@every_driver
def test_a_failed_write_is_rolled_back(outbox, new_store, driver):
    store = new_store(driver)
    keep_busy(store)

    def store_and_fail(connection):
        store.store_in(connection, [a_message()])
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        store.internals.transactions.write(store_and_fail)

    keep_busy(store)  # the next START TRANSACTION would commit an open one
    assert statuses(outbox) == []


def test_dead_lettering_is_atomic(outbox, new_store):
    outbox.store().store([a_message()])
    claimed = outbox.store().claim_pending(batch_size=1, lease=A_MINUTE)
    store = new_store()
    seen = set()
    sa.event.listen(store.engine, "after_cursor_execute", lambda *_: seen.update(statuses(outbox)))
    keep_busy(store)

    store.mark_failed(failed(*claimed))

    assert seen == {"PROCESSING"}
    assert statuses(outbox) == ["FAILED"]


@pytest.mark.parametrize("is_undone", [False, True], ids=["kept", "undone"])
def test_every_read_runs_in_a_transaction(new_store, is_undone):
    """Outside of one, a proxy that splits reads from writes would use a lagging replica."""
    store = new_store()
    if is_undone:
        on_checkout(store.engine, lambda: "SET SESSION wait_timeout = 500")

    def read(connection):
        connection.exec_driver_sql("SAVEPOINT probe")
        connection.exec_driver_sql("RELEASE SAVEPOINT probe")  # fails in autocommit
        return connection.scalar(SESSION_ID)

    session_ids = {store.internals.transactions.read(read) for _ in range(3)}

    assert len(session_ids) == 1


def test_the_backlog_is_read_in_a_transaction(new_store):
    """From a lagging replica, it would end ``run --once`` before all events are sent."""
    store = new_store()
    with statements_of(store.engine) as statements:
        keep_busy(store)
        statements.clear()
        store.backlog()

    assert [statement.split()[0] for statement in statements] == ["START", "SELECT"]


@pytest.mark.parametrize(
    ("where", "change"),
    [
        ("checkout", "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE"),
        ("checkout", "SET SESSION wait_timeout = 500"),
        ("checkout", "SET autocommit = 0"),
        ("begin", "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"),
        ("option", "SERIALIZABLE"),
    ],
)
def test_settings_that_the_engine_undoes_are_repeated(outbox, new_store, results, where, change):
    store = new_store(execution_options={"isolation_level": change} if where == "option" else {})
    if where == "checkout":
        on_checkout(store.engine, lambda: change)
    elif where == "begin":
        on_begin(store.engine, lambda: change)
    keep_busy(store)

    def read_unlocked(connection):  # at SERIALIZABLE, a plain SELECT locks its rows
        connection.execute(sa.select(outbox.table)).all()
        with outbox.engine.connect() as other:
            other.execute(sa.select(outbox.table).with_for_update(nowait=True))
        return connection.scalar(WAIT_TIMEOUT)

    with store_call(A_MINUTE):
        assert store.internals.transactions.write(read_unlocked) == 60
        store.mark_sent(results)

    assert statuses(outbox) == ["SENT"]
    assert not store.internals.transactions.can_autocommit


@pytest.mark.parametrize("statement", ["START TRANSACTION", "SET autocommit = 0"])
def test_a_transaction_that_a_listener_or_proxy_opens_is_committed(
    outbox, new_store, results, statement
):
    store = new_store()
    opening = "DO 0"
    on_begin(store.engine, lambda: opening)
    keep_busy(store)

    opening = statement
    store.mark_sent(results)

    assert statuses(outbox) == ["SENT"]


def test_checkout_listeners_run_for_every_call(new_store):
    store = new_store()
    tenant = "first"
    on_checkout(store.engine, lambda: f"SET @tenant = '{tenant}'")
    keep_busy(store)

    tenant = "second"

    assert store.internals.transactions.read(scalar(sa.text("SELECT @tenant"))) == "second"
    assert store.internals.transactions.can_autocommit


def test_the_server_ends_an_idle_transaction_under_a_kept_limit(outbox, new_store):
    store = new_store()
    limit = dt.timedelta(seconds=2)
    keep_busy(store, limit)

    def freeze(connection):
        session_id = connection.scalar(SESSION_ID)
        eventually(lambda: not is_connected(outbox, session_id))

    # The watch is not entered, because a frozen process cannot interrupt itself.
    with store_call(limit), pytest.raises(OutboxStoreError):
        store.internals.transactions.write(freeze)


def test_a_shorter_limit_of_the_application_stays(new_store):
    store = new_store(connect_args={"init_command": "SET SESSION wait_timeout = 50"})
    keep_busy(store)

    with store_call(A_MINUTE):
        assert store.internals.transactions.write(scalar(WAIT_TIMEOUT)) == 50


def test_a_direct_call_has_no_idle_limit(new_store):
    store = new_store(connect_args={"init_command": "SET SESSION wait_timeout = 500"})
    keep_busy(store)

    assert store.internals.transactions.write(scalar(WAIT_TIMEOUT)) == 500


def test_a_rarely_used_connection_stays_open(new_store, clock):
    transactions = new_store().internals.transactions
    session_ids = set()

    for _ in range(12):
        clock.now += 100
        with store_call(A_MINUTE):
            session_ids.add(transactions.write(scalar(SESSION_ID)))

    assert len(session_ids) == 1
    assert transactions.read(scalar(WAIT_TIMEOUT)) > 100


def test_an_idle_connection_is_closed_before_its_limit(outbox, new_store, clock, monkeypatch):
    monkeypatch.setattr(mysql_connections, "_CHECK_SECONDS", 0.01)
    monkeypatch.setattr(store_pool, "IDLE_SECONDS", 3600)
    session_id = keep_busy(new_store(), dt.timedelta(seconds=600))

    clock.now += 500

    eventually(lambda: not is_connected(outbox, session_id))


@every_driver
def test_a_connection_that_has_expired_causes_no_error(
    outbox, new_store, results, *, clock, driver, monkeypatch, caplog
):
    monkeypatch.setattr(store_pool.StorePool, "_start_cleaner", lambda _: None)
    store = new_store(driver)
    session_id = keep_busy(store)
    with outbox.engine.connect() as connection:
        connection.exec_driver_sql(f"KILL {session_id}")

    clock.now += 60

    assert store.mark_sent(results) == 1
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_pre_ping_replaces_a_lost_connection_and_the_new_one_is_set_up(outbox, new_store, results):
    store = new_store(pool_pre_ping=True)
    session_id = keep_busy(store)
    with outbox.engine.connect() as connection:
        connection.exec_driver_sql(f"KILL {session_id}")
    eventually(lambda: not is_connected(outbox, session_id))

    assert store.mark_sent(results) == 1

    assert keep_busy(store) != session_id
    settings = store.internals.transactions.read(
        lambda connection: connection.execute(SETTINGS).one()
    )
    assert settings == (1, 60, "READ-COMMITTED")


def test_a_connection_to_a_demoted_server_is_replaced(outbox, new_store, results):
    store = new_store()
    session_id = keep_busy(store)
    store.inspect(
        lambda connection: connection.exec_driver_sql("SET SESSION TRANSACTION READ ONLY")
    )

    assert store.mark_sent(results) == 1

    assert statuses(outbox) == ["SENT"]
    assert keep_busy(store) != session_id


@every_driver
def test_a_timeout_ends_a_statement_in_autocommit(outbox, new_store, results, driver):
    store = new_store(driver)
    session_id = keep_busy(store)
    is_waiting = sa.text(
        "SELECT 1 FROM information_schema.processlist WHERE id = :id AND INSTR(info, 'UPDATE')"
    )
    calls = []

    def mark_sent():
        with store_call(A_MINUTE):
            calls.append(current_store_call.get())
            store.mark_sent(results)

    with ThreadPoolExecutor(1) as thread, outbox.engine.connect() as blocker:
        blocker.execute(sa.select(outbox.table).with_for_update())
        marking = thread.submit(mark_sent)
        eventually(lambda: blocker.scalar(is_waiting, {"id": session_id}))
        calls[0].interrupt()  # as its timeout would

        with pytest.raises(OutboxStoreError, match="timed out"):
            marking.result()
        eventually(lambda: not is_connected(outbox, session_id))

    assert statuses(outbox) == ["PROCESSING"]
