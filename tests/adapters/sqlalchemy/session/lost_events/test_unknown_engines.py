"""A process with an outbox warns if it loses events through an engine that it does not know."""

import asyncio
import gc

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd.application.outbox.unit_of_work import OutboxUnitOfWork
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_sqlite_engine, outbox_message
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.sqlalchemy.databases import shop
from tests.support.sqlalchemy.models import Order, metadata
from tests.support.sqlalchemy.shop import Shop
from tests.support.sqlalchemy.statements import statements_of
from tests.support.warning_codes import warning_codes

__all__ = ["shop"]

pytestmark = pytest.mark.usefixtures("shop")

WARNED = ["unknown-engine"]


@pytest.fixture(autouse=True)
def _forget_earlier_warnings():
    gc.collect()
    misuse.logged_at.clear()


def create_tables(engine):
    metadata.create_all(engine)
    outbox_message.create(engine)


@pytest.fixture
def other(tmp_path):
    """An engine for another database, which has an outbox table."""
    engine = create_sqlite_engine(tmp_path / "other.db")
    create_tables(engine)
    yield engine
    engine.dispose()


def place(bind, order_id="o1", **options):
    with Session(bind, **options) as session, session.begin():
        order = Order.place(order_id)
        session.add(order)
    return order


def codes_after_collection(caplog):
    gc.collect()
    return warning_codes(caplog)


def count_look_ups(statements):
    return sum("sqlite_master" in statement for statement in statements)


def test_another_database_is_reported_once(other, caplog):
    place(other, "o1")
    place(other.execution_options(logging_token="copy"), "o2")

    assert codes_after_collection(caplog) == WARNED


def test_a_suite_with_an_engine_for_each_test_is_reported_once(caplog):
    for _ in range(3):
        engine = sa.create_engine("sqlite://")
        create_tables(engine)
        place(engine)
        engine.dispose()

    assert codes_after_collection(caplog) == WARNED


def test_an_aggregate_that_the_application_has_loaded_is_reported(shop, other, caplog):
    shop.place("o1")
    place(other).clear_work_unit_state()
    with shop.sessions() as session:
        order = session.get_one(Order, "o1")
    with Session(other) as session, session.begin():
        session.add(order)
        order.pay()
    del order

    assert codes_after_collection(caplog) == WARNED


@pytest.mark.parametrize("service", EVERY_DATABASE[1:])
@pytest.mark.parametrize("is_joined", [False, True])
def test_another_address_of_the_database_is_reported_at_once(service, is_joined, tmp_path, caplog):
    with own_database(service, tmp_path) as text:
        url = sa.make_url(text)
        known = Shop(sa.create_engine(url, poolclass=sa.NullPool))
        create_tables(known.engine)
        address = {"host": url.host, "port": url.port}
        other = sa.create_engine(url.set(port=1), connect_args=address, poolclass=sa.NullPool)

        if is_joined:
            with other.begin() as connection:
                order = place(connection)
        else:
            order = place(other)

        assert warning_codes(caplog) == WARNED
        assert known.orders() == {"o1": (False, 1)}
        assert order.triggered_events


def test_an_async_connection_is_reported_when_it_commits(other, caplog):
    async def place_in_a_transaction():
        engine = create_async_engine(other.url.set(drivername="sqlite+aiosqlite"))
        async with engine.begin() as connection, AsyncSession(connection) as session:
            session.add(Order.place("o1"))
            await session.commit()
            assert codes_after_collection(caplog) == []
        await engine.dispose()

    asyncio.run(place_in_a_transaction())

    assert codes_after_collection(caplog) == WARNED


def test_a_database_without_an_outbox_table_is_examined_only_once(other, caplog):
    outbox_message.drop(other)

    with statements_of(other) as statements:
        place(other, "o1")
        place(other, "o2")

    assert codes_after_collection(caplog) == []
    assert count_look_ups(statements) == 1


def test_events_that_the_program_takes_after_the_commit_are_not_reported(other, caplog):
    place(other).clear_work_unit_state()

    assert codes_after_collection(caplog) == []


def test_an_engine_of_an_outbox_is_left_to_the_other_check(shop, other, caplog):
    with statements_of(other) as statements:
        second_shop = Shop(other)
        with pytest.raises(UnitOfWorkError, match="would not store the events"):
            place(other)

    assert codes_after_collection(caplog) == []
    assert (count_look_ups(statements), second_shop.rows()) == (0, [])


def opt_out(_shop, engine):
    place(engine, info={"pragmatic_ddd.handles_events": True})


def roll_back_a_fixture(_shop, engine):
    with engine.connect() as connection, connection.begin() as transaction:
        place(connection)
        transaction.rollback()


def use_a_second_outbox(_shop, engine):
    Shop(engine).place("o1")


def use_a_copy_of_an_attached_engine(shop, engine):
    store = SqlAlchemyOutboxStore(engine, shop.outbox.store.table)
    attrs.evolve(shop.outbox, store=store, eager=None).attach(engine)
    place(engine.execution_options(logging_token="copy"))


def store_the_events_by_hand(shop, engine):
    store = SqlAlchemyOutboxStore(engine)

    class Orders:
        def save(self, order):
            with Session(store.transactions.connection, expire_on_commit=False) as session:
                session.add(order)
                session.commit()

    with OutboxUnitOfWork(
        transactions=store.transactions,
        store=store,
        encoding=shop.outbox.encoding,
        repositories={Order: Orders()},
    ) as work:
        work.add(Order.place("o1"))
        work.commit()


@pytest.mark.parametrize(
    "program",
    [
        opt_out,
        roll_back_a_fixture,
        use_a_second_outbox,
        use_a_copy_of_an_attached_engine,
        store_the_events_by_hand,
    ],
)
def test_a_correct_program_gets_no_warning_and_no_query(shop, other, caplog, program):
    with statements_of(other) as statements:
        program(shop, other)

    assert codes_after_collection(caplog) == []
    assert count_look_ups(statements) == 0
