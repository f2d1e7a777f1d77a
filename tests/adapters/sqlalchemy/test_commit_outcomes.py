"""Once COMMIT is sent, every error is an unknown outcome, unless the server has refused it."""

import asyncio
import contextlib
import errno
import pickle

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.errors import CommitOutcomeUnknownError, ConcurrencyError, OutboxStoreError
from pragmatic_ddd_app import Application, AsyncUnitOfWork
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutboxStore,
    SqlAlchemyTransactionOperations,
    SqlAlchemyUnitOfWork,
    is_commit_outcome_unknown,
)
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from pragmatic_ddd_sqlalchemy.handler_transaction.transaction import HandlerTransactions
from tests.adapters.sqlalchemy.test_errors_drivers import POSTGRESQL, run
from tests.support.sqlalchemy.models import Order, order_table, outbox_message
from tests.support.sqlalchemy.shop import shop_on, sqlite_shop
from tests.support.tcp_gate import TcpGate

on_postgresql = pytest.mark.service("postgresql")
COMMITTED = b"C\0\0\0\x0bCOMMIT"  # PostgreSQL's confirmation
TIMEOUT = {"connect_args": {"command_timeout": 1, "ssl": False}}


@pytest.fixture
def shop():
    with shop_on("postgresql") as shop:
        shop.place("o1")
        yield shop


@pytest.fixture
def gate(shop):
    with TcpGate((shop.engine.url.host, shop.engine.url.port)) as gate:
        yield gate


def through(gate, shop):
    return shop.engine.url.set(drivername="postgresql+asyncpg", host="127.0.0.1", port=gate.port)


def pay(connection, before_commit):
    connection.execute(order_table.update().values(paid=True))
    sa.event.listen(connection, "commit", before_commit)


def in_unit_of_work(shop, engine, work):
    with SqlAlchemyUnitOfWork(shop.sessions(bind=engine)) as unit:
        work(unit.session.connection())
        unit.commit()


def in_handler(_shop, engine, work):
    transactions = HandlerTransactions(orm.sessionmaker(engine), outbox_message)
    transactions.run(lambda _: None, lambda session: work(session.connection()))


def in_operations(_shop, engine, work):
    operations = SqlAlchemyTransactionOperations(engine)
    operations.execute(lambda: work(operations.connection))


def in_store(_shop, engine, work):
    store = SqlAlchemyOutboxStore(engine, outbox_message)
    with contextlib.closing(store.internals.transactions.pool):
        store.internals.transactions.write(work)


def in_session(shop, engine, work):
    with shop.sessions(bind=engine) as session, session.begin():
        work(session.connection())


@on_postgresql
@pytest.mark.parametrize(
    "transaction",
    [
        in_unit_of_work,
        pytest.param(in_store, marks=pytest.mark.slow),
        pytest.param(in_handler, marks=pytest.mark.slow),
        pytest.param(in_operations, marks=pytest.mark.slow),
        pytest.param(in_session, marks=pytest.mark.slow),
    ],
)
def test_a_timeout_of_the_driver_is_an_unknown_outcome(shop, gate, transaction):
    def work(connection):
        pay(connection, lambda _: gate.stall_before_response(COMMITTED))

    url = through(gate, shop)
    expected = OutboxStoreError if transaction is in_store else TimeoutError  # as in 0.6.0
    with pytest.raises(expected) as raised:
        run(url, url.drivername, lambda engine: transaction(shop, engine, work), **TIMEOUT)

    assert is_commit_outcome_unknown(raised.value)
    assert shop.orders()["o1"][0]
    if transaction in (in_unit_of_work, in_operations):
        assert not raised.value.retryable
        assert type(pickle.loads(pickle.dumps(raised.value))) is CommitOutcomeUnknownError
    elif transaction is in_store:
        assert raised.value.retryable, "the relay and the workers repeat it"


@on_postgresql
@pytest.mark.parametrize("driver", POSTGRESQL)
def test_a_deferred_check_stays_a_refusal(shop, driver):
    def work(connection):
        connection.exec_driver_sql("CREATE TEMP TABLE seats (n int UNIQUE INITIALLY DEFERRED)")
        connection.exec_driver_sql("INSERT INTO seats VALUES (1), (1)")

    with pytest.raises(RefusedByDatabaseError) as raised:
        run(shop.engine.url, driver, lambda engine: in_unit_of_work(shop, engine, work))

    assert not is_commit_outcome_unknown(raised.value)


@on_postgresql
def test_a_serialization_failure_at_the_commit_stays_a_conflict(shop):
    engine = shop.engine.execution_options(isolation_level="SERIALIZABLE")

    def read_and_add(connection, order_id):
        connection.execute(order_table.select()).all()
        connection.execute(order_table.insert().values(id=order_id, paid=False, version=1))

    def work(connection):
        read_and_add(connection, "o2")
        with engine.begin() as rival:
            read_and_add(rival, "o3")

    with pytest.raises(ConcurrencyError) as raised:
        in_unit_of_work(shop, engine, work)

    assert raised.value.__cause__.statement is None
    assert raised.value.retryable


@pytest.mark.parametrize("event", ["before_commit", "commit", "after_commit"])
def test_a_listeners_own_error_is_raised_unchanged(tmp_path, event):
    failure = ConnectionResetError("of an HTTP client")

    def do_commit(_):  # named like the dialect's method
        raise failure

    with sqlite_shop(tmp_path) as shop:
        with SqlAlchemyUnitOfWork(shop.sessions()) as work:
            work.add(Order.place("o1"))
            target = work.session.connection() if event == "commit" else work.session
            sa.event.listen(target, event, do_commit)
            with pytest.raises(ConnectionResetError) as raised:
                work.commit()

        assert raised.value is failure
        assert ("was committed" in str(vars(failure))) is (event == "after_commit")


@on_postgresql
def test_a_cancellation_during_the_commit_stays_a_cancellation(shop, gate):
    async def main():
        task = asyncio.current_task()

        def cancel(_):
            gate.stall_before_response(COMMITTED)
            asyncio.get_running_loop().call_soon(task.cancel)

        def scenario(engine):
            try:
                in_unit_of_work(shop, engine, lambda own: pay(own, cancel))
            finally:
                gate.cut()

        engine = create_async_engine(through(gate, shop), poolclass=sa.NullPool, **TIMEOUT)
        with pytest.raises(asyncio.CancelledError) as raised:
            await sa.util.greenlet_spawn(scenario, engine.sync_engine)
        return raised.type

    assert asyncio.run(main()) is asyncio.CancelledError


@on_postgresql
def test_a_failed_connect_of_asyncpg_is_a_store_error_but_the_commands_own_is_not(shop, gate):
    engine = create_async_engine(through(gate, shop))
    app = Application.service("shop", engine, metadata=sa.MetaData(), roles=[])

    async def query(_command, session: AsyncSession):
        await session.execute(sa.select(1))

    async def load(_command, work: AsyncUnitOfWork):
        await work.get(Order, "o1")

    async def call_other_service(_command, session: AsyncSession):
        await asyncio.open_connection("127.0.0.1", gate.port)

    with gate.shut():
        for command in (query, load, call_other_service):
            with pytest.raises(ConnectionRefusedError) as raised:
                asyncio.run(app.execute(command, None))

            assert raised.value.errno == errno.ECONNREFUSED
            assert isinstance(raised.value, OutboxStoreError) is (command is not call_other_service)
