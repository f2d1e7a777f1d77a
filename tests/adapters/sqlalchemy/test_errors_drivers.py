"""Error classes and autocommit detection on every driver, against real servers."""

import asyncio
import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd.errors import (
    CommitOutcomeUnknownError,
    ConcurrencyError,
    OutboxStoreError,
    UnitOfWorkError,
)
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyTransactionOperations,
    SqlAlchemyUnitOfWork,
    is_commit_outcome_unknown,
)
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from tests.support.sqlalchemy.models import Order, order_table, outbox_message
from tests.support.sqlalchemy.shop import shop_on, sqlite_shop
from tests.support.tcp_gate import TcpGate

POSTGRESQL = [
    pytest.param(f"postgresql+{name}", marks=pytest.mark.service("postgresql"))
    for name in ("psycopg", "psycopg2", "pg8000", "asyncpg")
]
MYSQL = [
    pytest.param(f"mysql+{name}", marks=pytest.mark.service("mariadb"))
    for name in ("pymysql", "aiomysql")
]


@pytest.fixture
def shop(driver):
    with shop_on("mariadb" if driver.startswith("mysql") else "postgresql") as shop:
        shop.place("o1")
        yield shop


def run(url, driver, scenario, **options):
    """Call ``scenario`` with an engine; an async driver runs as it does in an AsyncSession."""
    url = url.set(drivername=driver)
    is_async = url.get_dialect().is_async
    engine = (
        create_async_engine(url, **options).sync_engine
        if is_async
        else sa.create_engine(url, **options)
    )

    def call():
        try:
            return scenario(engine)
        finally:
            engine.dispose()

    return asyncio.run(greenlet_spawn(call)) if is_async else call()


@contextlib.contextmanager
def failing_inserts(engine, code):
    """Make the server answer every INSERT into the outbox with an error code."""
    name = f"{outbox_message}_fail"
    trigger = f"CREATE TRIGGER {name} BEFORE INSERT ON {outbox_message} FOR EACH ROW"
    with engine.begin() as connection:
        if isinstance(code, int):
            connection.exec_driver_sql(
                f"{trigger} SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {code}"
            )
            drop = f"DROP TRIGGER {name}"
        else:
            connection.exec_driver_sql(
                f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql "
                f"AS $$ BEGIN RAISE SQLSTATE '{code}'; END $$"
            )
            connection.exec_driver_sql(f"{trigger} EXECUTE FUNCTION {name}()")
            drop = f"DROP FUNCTION {name} CASCADE"
    try:
        yield
    finally:
        with engine.begin() as connection:
            connection.exec_driver_sql(drop)


@pytest.mark.parametrize("driver", POSTGRESQL + MYSQL)
def test_errors_are_classified_by_the_code_of_the_server(shop, driver):
    if driver.startswith("mysql"):
        races, transient, permanent = [1020, 1213], [1205, 1290, 1226], [1062, 1054, 1406, 4025]
    else:
        races = ["40001"]
        transient = ["40P01", "55P03", "57014", "53100", "25006", "26000"]
        permanent = ["22001", "23505", "23514", "42501", "0A000", "P0001"]

    def scenario(engine):
        with shop.sessions(bind=engine) as session:
            session.get_one(Order, "o1").pay()
            session.commit()

    for code in races + transient + permanent:
        with failing_inserts(shop.engine, code), pytest.raises(OutboxStoreError) as raised:
            run(shop.engine.url, driver, scenario)
        assert isinstance(raised.value, ConcurrencyError) is (code in races), code
        assert isinstance(raised.value, RefusedByDatabaseError) is (code in permanent), code
        assert "test.order.paid" not in str(raised.value.__cause__), "parameters are hidden"
        assert raised.value.retryable is (code not in permanent), code

    assert shop.orders() == {"o1": (False, 1)}


@pytest.mark.parametrize("driver", POSTGRESQL)
def test_a_concurrent_update_under_snapshot_isolation_is_a_concurrency_error(shop, driver):
    def scenario(engine):
        with SqlAlchemyUnitOfWork(shop.sessions(bind=engine)) as work:
            work.get(Order, "o1").pay()
            with shop.sessions.begin() as other:
                other.get_one(Order, "o1").pay()
            work.commit()

    with pytest.raises(ConcurrencyError, match="could not serialize"):
        run(shop.engine.url, driver, scenario, isolation_level="REPEATABLE READ")


@contextlib.contextmanager
def gated(shop):
    """Yield a URL, and a function after which the server's next response is lost."""
    url = shop.engine.url
    with TcpGate((url.host, url.port)) as gate, contextlib.ExitStack() as stack:
        yield (
            url.set(host="127.0.0.1", port=gate.port),
            lambda *_: stack.enter_context(gate.answering(at_most_bytes=0)),
        )


@pytest.mark.parametrize("driver", POSTGRESQL + MYSQL)
@pytest.mark.parametrize("lost", ["INSERT", "COMMIT"])
@pytest.mark.parametrize("api", ["session", "unit of work"])
def test_only_a_lost_response_to_commit_has_an_unknown_outcome(shop, driver, lost, api):
    def scenario(engine):
        with SqlAlchemyUnitOfWork(shop.sessions(bind=engine)) as work:
            work.get(Order, "o1").pay()
            work.session.flush()
            if lost == "COMMIT":
                sa.event.listen(engine, "commit", lose_response)
            else:
                lose_response()
            (work.session if api == "session" else work).commit()

    is_unknown = lost == "COMMIT"
    expected = sa.exc.DBAPIError if api == "session" and is_unknown else OutboxStoreError
    with gated(shop) as (url, lose_response), pytest.raises(expected) as raised:
        run(url, driver, scenario)

    assert is_commit_outcome_unknown(raised.value) is is_unknown
    if expected is OutboxStoreError:
        assert raised.value.retryable is not is_unknown
    # pg8000 prepares COMMIT in a separate round trip, so it never gets to execute it here.
    is_committed = is_unknown and "pg8000" not in driver
    assert shop.orders()["o1"][0] is is_committed
    assert ("order.paid" in shop.rows()) is is_committed


@pytest.mark.parametrize("driver", [POSTGRESQL[0], MYSQL[0]])
def test_transaction_operations_report_an_unknown_outcome(shop, driver):
    def scenario(engine):
        operations = SqlAlchemyTransactionOperations(engine)
        sa.event.listen(engine, "commit", lose_response)
        operations.execute(
            lambda: operations.connection.execute(order_table.update().values(paid=True))
        )

    with gated(shop) as (url, lose_response), pytest.raises(CommitOutcomeUnknownError):
        run(url, driver, scenario)

    assert shop.orders() == {"o1": (True, 2)}  # the UPDATE has advanced the version


def test_a_database_error_after_the_commit_is_not_retryable(tmp_path):
    with sqlite_shop(tmp_path) as shop, SqlAlchemyUnitOfWork(shop.sessions()) as work:
        sa.event.listen(work.session, "after_commit", lambda session: session.execute(sa.select(1)))
        work.add(Order.place("o1"))
        with pytest.raises(CommitOutcomeUnknownError):
            work.commit()

        assert shop.rows() == ["order.placed"]


@pytest.mark.parametrize("driver", POSTGRESQL + MYSQL)
def test_autocommit_set_on_the_driver_is_rejected_before_any_write(shop, driver):
    def enable(connection, _):
        if driver.startswith("mysql"):
            connection.autocommit(1)
        else:
            connection.autocommit = True

    def scenario(engine):
        sa.event.listen(engine, "connect", enable)
        with shop.sessions(bind=engine) as session:
            session.get_one(Order, "o1").pay()
            session.flush()

    with pytest.raises(UnitOfWorkError, match="AUTOCOMMIT"):
        run(shop.engine.url, driver, scenario)

    assert shop.orders() == {"o1": (False, 1)}
