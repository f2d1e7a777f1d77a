"""Statements that run without BEGIN and COMMIT on PostgreSQL, and the engines that need both."""

import contextlib
import uuid

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered, failed
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.services.disposable import disposable
from tests.support.databases import outbox_database, postgresql_engine

pytestmark = pytest.mark.service("postgresql")


@pytest.fixture
def outbox():
    with outbox_database(postgresql_engine()) as database:
        yield database


@pytest.fixture
def new_store(outbox):
    with contextlib.ExitStack() as cleanup:

        def create(driver="psycopg", url=outbox.engine.url, **options):
            create_engine = create_async_engine if "async" in driver else sa.create_engine
            engine = create_engine(url.set(drivername=f"postgresql+{driver}"), **options)
            store = SqlAlchemyOutboxStore(engine, outbox.table)
            cleanup.callback(store.engine.dispose)
            cleanup.callback(store.close)
            return store

        yield create


@pytest.fixture
def results(outbox):
    store = outbox.store()
    store.store([a_message()])
    return delivered(*store.claim_pending(batch_size=1, lease=A_MINUTE))


@pytest.fixture
def pooled_url(outbox, tmp_path):
    url = outbox.engine.url
    login = {"user": url.username, "password": url.password or ""}
    with disposable("pgbouncer", tmp_path / "pool", server=(url.host, url.port), **login) as pool:
        yield sa.make_url(pool.url).set(database=url.database)


def statuses_while_marking(outbox, store, results):
    """Return the status that another connection sees right after each statement."""
    statuses = []

    @sa.event.listens_for(store.engine, "after_cursor_execute")
    def read_status(*_):
        with outbox.engine.connect() as observer:
            statuses.append(observer.scalar(sa.select(outbox.table.c.status)))

    store.next_due_in()  # a new connection runs set-up statements
    statuses.clear()
    assert store.mark_sent(results) == 1
    return statuses


def setting_in_single(store, name):
    transactions = store.internals.transactions
    query = sa.select(sa.func.current_setting(name))
    return transactions.single(
        lambda connection: connection.scalar(query), otherwise=transactions.write
    )


@pytest.mark.parametrize("driver", ["psycopg", "psycopg_async", "psycopg2", "asyncpg"])
def test_one_statement_marks_rows_and_commits(outbox, new_store, results, driver):
    assert statuses_while_marking(outbox, new_store(driver), results) == ["SENT"]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
def test_one_statement_dead_letters_a_row_and_postpones_its_successors(outbox, new_store, driver):
    outbox.store().store([a_message(of="order", version=version) for version in (1, 2, 3)])
    store = new_store(driver)
    claimed = outbox.store().claim_pending(batch_size=1, lease=A_MINUTE)
    columns = outbox.table.c
    postponed = sa.select(sa.func.count()).where(
        columns.status == "PENDING", columns.due_at > sa.func.now()
    )
    postponed_counts = []

    @sa.event.listens_for(store.engine, "after_cursor_execute")
    def count_postponed(*_):
        with outbox.engine.connect() as observer:
            postponed_counts.append(observer.scalar(postponed))

    store.next_due_in()  # a new connection runs set-up statements
    postponed_counts.clear()
    assert store.mark_failed(failed(*claimed)) == 1
    assert postponed_counts == [2]
    assert outbox.store().backlog().failed == 1


def test_pg8000_marks_rows_in_a_transaction(outbox, new_store, results):
    assert statuses_while_marking(outbox, new_store("pg8000"), results) == ["PROCESSING"]
    assert outbox.store().backlog().processing == 0


@pytest.mark.service("pgbouncer")
@pytest.mark.parametrize(
    ("driver", "connect_args"),
    [
        ("psycopg", {"prepare_threshold": None}),
        (
            "asyncpg",
            {
                "statement_cache_size": 0,
                "prepared_statement_cache_size": 0,
                "prepared_statement_name_func": lambda: "",
            },
        ),
    ],
)
def test_one_statement_marks_rows_through_pgbouncer(
    outbox, pooled_url, new_store, results, *, driver, connect_args
):
    store = new_store(driver, pooled_url, connect_args=connect_args)

    assert statuses_while_marking(outbox, store, results) == ["SENT"]


def test_a_lost_prepared_statement_is_repeated_in_a_transaction(new_store):
    connect_args = {"prepared_statement_name_func": lambda: uuid.uuid4().hex}
    transactions = new_store("asyncpg", connect_args=connect_args).internals.transactions

    def lose_statement(connection):
        for statement in ("SELECT 1", "DEALLOCATE ALL", "SELECT 1"):
            connection.exec_driver_sql(statement)

    assert transactions.single(lose_statement, otherwise=lambda _: "repeated") == "repeated"
    assert not transactions.can_autocommit


@pytest.mark.parametrize("has_options", [False, True])
def test_set_local_in_a_begin_listener_applies(outbox, has_options):
    engine = outbox.engine.execution_options(tenant="a") if has_options else outbox.engine
    store = SqlAlchemyOutboxStore(engine, outbox.table)
    assert store.internals.transactions.can_autocommit

    @sa.event.listens_for(outbox.engine, "begin")
    def select_tenant(connection):
        connection.exec_driver_sql("SET LOCAL application_name = 'tenant'")

    assert setting_in_single(store, "application_name") == "tenant"


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
def test_set_local_before_each_statement_applies(new_store, driver):
    store = new_store(driver)

    @sa.event.listens_for(store.engine, "before_cursor_execute")
    def select_tenant(_connection, cursor, *_):
        cursor.execute("SET LOCAL search_path = tenant")

    assert setting_in_single(store, "search_path") == "tenant"


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
@pytest.mark.parametrize(
    ("server_level", "engine_level"),
    [("serializable", None), ("serializable", "READ COMMITTED"), (None, "SERIALIZABLE")],
)
def test_the_statement_runs_at_read_committed(new_store, driver, server_level, engine_level):
    connect_args = {}
    if server_level and driver == "asyncpg":
        connect_args["server_settings"] = {"default_transaction_isolation": server_level}
    elif server_level:
        connect_args["options"] = f"-c default_transaction_isolation={server_level}"
    store = new_store(driver, isolation_level=engine_level, connect_args=connect_args)

    for _ in range(2):
        assert setting_in_single(store, "transaction_isolation") == "read committed"


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize("setting", ["application_name", "unknown"], ids=["success", "error"])
def test_a_shared_connection_gets_its_transactions_back(new_store, driver, setting):
    store = new_store(driver, isolation_level="REPEATABLE READ", pool_size=1, max_overflow=0)

    with contextlib.suppress(OutboxStoreError):
        setting_in_single(store, setting)

    with store.engine.connect() as connection:
        transaction_id = sa.select(sa.func.txid_current())
        assert connection.scalar(transaction_id) == connection.scalar(transaction_id)
        assert connection.get_isolation_level() == "REPEATABLE READ"


def test_a_connection_to_a_demoted_server_is_replaced(new_store, results):
    store = new_store()
    with store.engine.begin() as connection:
        connection.exec_driver_sql("SET default_transaction_read_only = on")

    assert store.mark_sent(results) == 1


def test_a_read_only_engine_writes_nothing(new_store, results):
    store = new_store(execution_options={"postgresql_readonly": True})

    with pytest.raises(OutboxStoreError, match="read-only"):
        store.mark_sent(results)


@pytest.mark.usefixtures("results")  # a row that is not due
def test_an_idle_poll_takes_three_statements_and_no_transaction(new_store):
    store = new_store()
    store.claim_pending(batch_size=1, lease=A_MINUTE)
    store.next_due_in()  # the first single statement also checks the listeners
    autocommitted = []

    @sa.event.listens_for(store.engine, "before_cursor_execute")
    def record(connection, *_):
        autocommitted.append(connection.connection.driver_connection.autocommit)

    store.claim_pending(batch_size=1, lease=A_MINUTE)
    store.reschedule()
    store.next_due_in()

    assert autocommitted == [True] * 3


def test_an_idle_claim_replaces_a_connection_to_a_demoted_server(new_store):
    store = new_store()
    store.claim_pending(batch_size=1, lease=A_MINUTE)
    with store.engine.begin() as connection:
        connection.exec_driver_sql("SET default_transaction_read_only = on")

    assert store.claim_pending(batch_size=1, lease=A_MINUTE) == []

    assert setting_in_single(store, "transaction_read_only") == "off"
