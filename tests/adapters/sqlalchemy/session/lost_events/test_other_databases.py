"""A process with an outbox rejects a commit that would lose events on any other engine."""

import asyncio
import contextlib
import gc

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd import _test_run
from pragmatic_ddd.application.outbox.unit_of_work import OutboxUnitOfWork
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutboxStore,
    create_sqlite_engine,
    outbox_message,
    outbox_table,
)
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.sqlalchemy.databases import shop
from tests.support.sqlalchemy.models import Order, metadata
from tests.support.sqlalchemy.models import outbox_message as shop_outbox
from tests.support.sqlalchemy.shop import Shop
from tests.support.sqlalchemy.statements import statements_of
from tests.support.warning_codes import warning_codes

__all__ = ["shop"]

pytestmark = pytest.mark.usefixtures("shop")

ATTACH_IT = r"would not store the events of test.order .*app\.outbox\.attach"
NO_TABLE = "has no outbox table.*pragmatic_ddd_allow_no_outbox"


@pytest.fixture(autouse=True)
def _as_in_production(monkeypatch):
    monkeypatch.setattr(_test_run, "allows_no_outbox", False)


@pytest.fixture
def exempting(monkeypatch):
    monkeypatch.setattr(_test_run, "allows_no_outbox", True)


def create_only_orders(engine):
    metadata.create_all(engine)
    shop_outbox.drop(engine)


def create_tables(engine):
    create_only_orders(engine)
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


def count_look_ups(statements):
    return sum("sqlite_master" in statement for statement in statements)


def order_ids(engine):
    with Session(engine) as session:
        return session.scalars(sa.select(Order.id)).all()


def test_another_database_is_rejected(other):
    for engine in (other, other.execution_options(logging_token="copy")):
        with pytest.raises(UnitOfWorkError, match=ATTACH_IT):
            place(engine)

    assert order_ids(other) == []


def test_a_database_without_an_outbox_table_is_rejected(other):
    outbox_message.drop(other)

    with pytest.raises(UnitOfWorkError, match=NO_TABLE):
        place(other)

    assert order_ids(other) == []


@pytest.mark.usefixtures("exempting")
def test_the_pytest_option_exempts_a_database_only_while_it_has_no_outbox_table(other):
    outbox_message.drop(other)
    place(other, "o1")
    outbox_message.create(other)

    with pytest.raises(UnitOfWorkError, match=ATTACH_IT):
        place(other, "o2")

    assert order_ids(other) == ["o1"]


@pytest.mark.usefixtures("exempting")
def test_a_renamed_outbox_table_counts_even_after_its_outbox_is_freed(shop, other):
    outbox_message.drop(other)
    table = outbox_table(sa.MetaData(), name="renamed_outbox")
    table.create(other)
    attrs.evolve(shop.outbox, store=SqlAlchemyOutboxStore(other, table), eager=None)
    gc.collect()

    with pytest.raises(UnitOfWorkError, match=ATTACH_IT):
        place(other)


@pytest.mark.service("postgresql")
@pytest.mark.usefixtures("exempting")
def test_an_outbox_table_in_a_translated_schema_counts(tmp_path):
    with own_database("postgresql", tmp_path) as url:
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE SCHEMA tenant")
        tenant = engine.execution_options(schema_translate_map={None: "tenant"})
        create_only_orders(engine)
        create_tables(tenant)

        place(engine)
        with pytest.raises(UnitOfWorkError, match=ATTACH_IT):
            place(tenant)


def test_an_aggregate_that_the_application_has_loaded_is_rejected(shop, other):
    shop.place("o1")
    opt_out(shop, other)
    with shop.sessions() as session:
        order = session.get_one(Order, "o1")

    with Session(other) as session:
        session.add(order)
        order.pay()
        with pytest.raises(UnitOfWorkError, match=ATTACH_IT):
            session.commit()


@pytest.mark.usefixtures("exempting")
@pytest.mark.parametrize("service", EVERY_DATABASE[1:])
@pytest.mark.parametrize("is_joined", [False, True])
def test_another_address_of_the_database_is_rejected(service, is_joined, tmp_path):
    with own_database(service, tmp_path) as text:
        url = sa.make_url(text)
        known = Shop(sa.create_engine(url, poolclass=sa.NullPool))
        create_tables(known.engine)
        without_address = url._replace(host=None, port=None)
        address = {"host": url.host, "port": url.port}
        other = sa.create_engine(without_address, connect_args=address, poolclass=sa.NullPool)

        with (
            pytest.raises(UnitOfWorkError, match=ATTACH_IT),
            other.begin() if is_joined else contextlib.nullcontext(other) as bind,
        ):
            place(bind)

        assert known.orders() == {}


def test_an_async_connection_is_rejected_when_it_commits(other):
    async def place_in_a_transaction():
        url = other.url.set(drivername="sqlite+aiosqlite")
        async with create_async_engine(url, poolclass=sa.NullPool).connect() as connection:
            await connection.begin()
            async with AsyncSession(connection) as session:
                session.add(Order.place("o1"))
                await session.commit()
            with pytest.raises(UnitOfWorkError, match=ATTACH_IT):
                await connection.commit()

    asyncio.run(place_in_a_transaction())

    assert order_ids(other) == []


def commit_without_events(_shop, engine):
    with Session(engine) as session, session.begin():
        session.add(Order(id="o1", lines=[]))


def opt_out(_shop, engine):
    place(engine, info={"pragmatic_ddd.handles_events": True})


def roll_back_a_fixture(_shop, engine):
    with engine.connect() as connection, connection.begin() as transaction:
        place(connection)
        transaction.rollback()


def use_a_second_outbox(_shop, engine):
    shop_outbox.create(engine)
    Shop(engine).place("o1")


def use_a_copy_of_an_attached_engine(shop, engine):
    shop_outbox.create(engine)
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
        commit_without_events,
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

    assert warning_codes(caplog) == []
    assert count_look_ups(statements) == 0


@pytest.mark.parametrize("is_added_again", [False, True])
def test_an_event_is_rejected_even_if_the_commit_has_no_statement(other, is_added_again):
    place(other, info={"pragmatic_ddd.handles_events": True})

    with Session(other, expire_on_commit=False) as session:
        order = session.get(Order, "o1")
        session.commit()
        if is_added_again:
            session.close()
        order.say_paid()
        session.add(order)

        with pytest.raises(UnitOfWorkError, match=ATTACH_IT):
            session.commit()
