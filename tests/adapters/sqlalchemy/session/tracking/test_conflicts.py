"""A conflict in a flush is a ``StaleDataError``, also if MariaDB's snapshot isolation finds it."""

import asyncio
import pickle

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm.exc import StaleDataError

from pragmatic_ddd.errors import ConcurrencyError, OutboxStoreError
from pragmatic_ddd_sqlalchemy import SqlAlchemyProjectionMaterializer, SqlAlchemyUnitOfWork
from tests.support import servers
from tests.support.databases import is_mysql
from tests.support.sqlalchemy.models import Line, Note, Order, counter_table
from tests.support.sqlalchemy.shop import Shop, empty_tables

pytestmark = pytest.mark.service("mariadb")

SNAPSHOT_ISOLATION = {"init_command": "SET innodb_snapshot_isolation = ON"}
RECORD_CHANGED = 1020


@pytest.fixture
def shop():
    if is_mysql():
        pytest.skip("MySQL has no snapshot isolation")
    engine = sa.create_engine(servers.mariadb_url(), connect_args=SNAPSHOT_ISOLATION)
    with empty_tables(engine):
        shop = Shop(engine)
        shop.place("o1")
        yield shop


def change_concurrently(shop):
    with shop.sessions.begin() as other:
        other.get_one(Order, "o1").change_quantity(7)


def load_outdated(shop, session):
    order = session.get_one(Order, "o1")
    assert len(order.lines) == 1
    change_concurrently(shop)
    return order


def assert_only_the_other_change_is_stored(shop):
    assert shop.orders() == {"o1": (False, 2)}
    assert shop.rows() == ["order.placed", "order.paid"]


def replace_line(_session, order):
    order.lines[:] = [Line(id="o1-2")]


CHANGES = {
    "update": lambda _session, order: order.pay(),
    "only an event": lambda _session, order: order.say_paid(),
    "only a child": lambda _session, order: order.change_quantity(2),
    "replaced child": replace_line,
    "delete": lambda session, order: session.delete(order),
}
WRITES = {
    "commit": lambda session: session.commit(),
    "flush": lambda session: session.flush(),
    "autoflush": lambda session: session.scalars(sa.select(Note)).all(),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("change", CHANGES)
def test_a_conflict_matches_both_errors(shop, change, write):
    def write_and_commit(session):
        WRITES[write](session)
        session.commit()  # some changes are written only now

    with shop.sessions() as session:
        CHANGES[change](session, load_outdated(shop, session))
        with pytest.raises(StaleDataError) as raised:
            write_and_commit(session)
        session.rollback()

    assert isinstance(raised.value, OperationalError)
    assert raised.value.orig.args[0] == RECORD_CHANGED
    assert_only_the_other_change_is_stored(shop)


def test_a_session_can_retry_after_a_rollback(shop):
    with shop.sessions() as session:
        order = load_outdated(shop, session)
        order.pay()
        with pytest.raises(StaleDataError):
            session.commit()
        session.rollback()
        order.pay()
        session.commit()

    assert shop.orders() == {"o1": (True, 3)}
    assert shop.rows() == ["order.placed", "order.paid", "order.paid"]


def test_the_error_can_be_printed_and_pickled(shop):
    with shop.sessions() as session:
        load_outdated(shop, session).pay()
        with pytest.raises(StaleDataError) as raised:
            session.commit()

    copy = pickle.loads(pickle.dumps(raised.value))

    assert isinstance(copy, StaleDataError)
    assert isinstance(copy, OperationalError)
    assert copy.orig.args == raised.value.orig.args
    assert str(copy) == str(raised.value)
    assert "Record has changed" in str(copy)
    assert "[SQL: UPDATE" in str(copy)


@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
def test_an_async_session_raises_the_same_error(shop, driver):
    async def pay():
        url = shop.engine.url.set(drivername=f"mysql+{driver}")
        engine = create_async_engine(url, connect_args=SNAPSHOT_ISOLATION, poolclass=sa.NullPool)
        async with shop.attached(async_sessionmaker(engine))() as session:
            order = await session.get_one(Order, "o1")
            change_concurrently(shop)
            order.pay()
            await session.commit()

    with pytest.raises(StaleDataError) as raised:
        asyncio.run(pay())

    assert isinstance(raised.value, OperationalError)
    assert_only_the_other_change_is_stored(shop)


@pytest.mark.parametrize("flushes", [False, True])
def test_a_conflict_in_a_savepoint_matches_too_but_ends_the_whole_transaction(shop, flushes):
    def pay_in_savepoint(session, order):
        with session.begin_nested():
            order.pay()
            if flushes:
                session.flush()

    with shop.sessions() as session:
        session.add(Note(id="n1"))
        session.flush()
        order = load_outdated(shop, session)
        with pytest.raises(StaleDataError) as raised:
            pay_in_savepoint(session, order)
        with pytest.raises(OutboxStoreError, match="rolled back the entire transaction"):
            session.commit()

    assert isinstance(raised.value, OperationalError)
    assert_only_the_other_change_is_stored(shop)


def test_a_unit_of_work_raises_a_concurrency_error_without_the_parameters(shop):
    with SqlAlchemyUnitOfWork(shop.sessions()) as work:
        load_outdated(shop, work.session).pay()
        with pytest.raises(ConcurrencyError, match="Record has changed") as raised:
            work.commit()

    assert "o1" not in str(raised.value)
    assert_only_the_other_change_is_stored(shop)


def test_a_projection_reports_the_conflict_and_not_its_lost_savepoint(shop):
    @attrs.frozen
    class View:
        id: str

    def materialize(connection, version):
        views = SqlAlchemyProjectionMaterializer(View, counter_table, connection)
        views.materialize(View("o1"), version=version)

    with shop.engine.connect() as late:
        late.execute(sa.select(counter_table)).all()  # takes the snapshot
        with shop.engine.begin() as early:
            materialize(early, 1)
        with pytest.raises(ConcurrencyError, match="Record has changed") as raised:
            materialize(late, 2)

    assert isinstance(raised.value, OutboxStoreError)


def test_a_locking_read_of_a_changed_row_raises_only_an_operational_error(shop):
    with shop.sessions() as session:
        session.scalars(sa.select(Note)).all()  # takes the snapshot
        change_concurrently(shop)
        with pytest.raises(OperationalError, match="Record has changed") as raised:
            session.get(Order, "o1", with_for_update=True)

    assert not isinstance(raised.value, StaleDataError)


@pytest.mark.parametrize("level", ["REPEATABLE READ", "READ COMMITTED"])
def test_a_locking_read_succeeds_as_the_first_read_or_at_read_committed(shop, level):
    with shop.sessions() as session:
        session.connection(execution_options={"isolation_level": level})
        if level == "READ COMMITTED":
            session.scalars(sa.select(Note)).all()
        change_concurrently(shop)
        session.get_one(Order, "o1", with_for_update=True).pay()
        session.commit()

    assert shop.orders() == {"o1": (True, 3)}


def test_other_errors_of_a_flush_keep_their_class(shop):
    with shop.sessions() as session:
        session.add(Order.place("o1"))
        with pytest.raises(IntegrityError) as raised:
            session.commit()

    assert type(raised.value) is IntegrityError


def test_a_conflict_keeps_the_class_that_a_listener_has_given_it(shop):
    class ConflictError(OperationalError):
        pass

    @sa.event.listens_for(shop.engine, "handle_error")
    def replace(context):
        raise ConflictError(context.statement, None, context.original_exception)

    with shop.sessions() as session:
        load_outdated(shop, session).pay()
        with pytest.raises(ConflictError):
            session.commit()
