"""A streamed query returns every row although the loop uses the same connection."""

import asyncio
import gc
import tempfile
import tracemalloc

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from tests.support.databases import own_database

pytestmark = pytest.mark.service("mariadb")

ORDERS = 25
IDS = list(range(1, ORDERS + 1))
BATCH = 10


class Base(orm.DeclarativeBase):
    pass


class Line(Base):
    __tablename__ = "order_lines"
    id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("orders.id"), primary_key=True)


class Order(Base):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    visits: orm.Mapped[int] = orm.mapped_column(default=0)
    lines: orm.Mapped[list[Line]] = orm.relationship(lazy="selectin")


class Parcel(Base):
    __tablename__ = "parcels"
    id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("orders.id"), primary_key=True)
    is_insured: orm.Mapped[bool]
    order: orm.Mapped[Order] = orm.relationship()
    __mapper_args__ = {"polymorphic_on": "is_insured", "polymorphic_identity": False}  # noqa: RUF012


class InsuredParcel(Parcel):
    __tablename__ = "insured_parcels"
    id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("parcels.id"), primary_key=True)
    __mapper_args__ = {"polymorphic_identity": True, "polymorphic_load": "selectin"}  # noqa: RUF012


OUTBOX = outbox_table(sa.MetaData())


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with own_database("mariadb", tmp_path_factory.mktemp("streams")) as url:
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        Base.metadata.create_all(engine)
        with orm.Session(engine) as session, session.begin():
            for number in range(1, ORDERS + 1):
                kind = InsuredParcel if number == BATCH + 1 else Parcel  # not in the first batch
                session.add(kind(order=Order(id=number, lines=[Line()])))
        yield sa.make_url(url)


@pytest.fixture
def session(url, request):
    driver = getattr(request, "param", "pymysql")
    if driver == "mysqldb":
        pytest.importorskip("MySQLdb", reason="only `make faults` compiles mysqlclient")
    engine = sa.create_engine(url.set(drivername=f"mysql+{driver}"), poolclass=sa.NullPool)
    SqlAlchemyOutboxStore(engine, OUTBOX)
    with orm.Session(engine) as session:
        yield session


def in_batches(session, query):
    return session.scalars(query.execution_options(yield_per=BATCH))


def in_partitions(session):
    result = session.scalars(sa.select(Order).execution_options(stream_results=True))
    return (order for partition in result.partitions(BATCH) for order in partition)


@pytest.mark.parametrize("session", ["pymysql", "mysqldb", "mysqlconnector"], indirect=True)
@pytest.mark.parametrize(
    "stream",
    [
        lambda session: in_batches(session, sa.select(Order)),
        lambda session: session.query(Order).yield_per(BATCH),
        in_partitions,
    ],
    ids=["yield_per", "query", "stream_results"],
)
def test_a_stream_returns_every_aggregate_with_its_children(session, stream):
    assert [len(order.lines) for order in stream(session)] == [1] * ORDERS


@pytest.mark.parametrize(
    "query",
    [
        sa.select(Parcel),
        sa.select(Parcel).options(orm.joinedload(Parcel.order)),
        sa.select(Parcel).options(orm.immediateload(Parcel.order)),
        sa.select(orm.aliased(Order)),
        sa.select(Order).from_statement(sa.text("SELECT id FROM orders")),
    ],
    ids=["subclass", "nested", "option", "alias", "text"],
)
def test_any_eager_load_leaves_the_stream_complete(session, query):
    assert sum(1 for _ in in_batches(session, query)) == ORDERS


def load_lazily(session, order):
    session.expire(order, ["lines"])
    assert len(order.lines) == 1


def flush(session, order):
    order.visits += 1
    session.flush()


def release_a_savepoint(session, order):
    with session.begin_nested():
        order.visits += 1


def roll_back_a_savepoint(session, _order):
    session.begin_nested().rollback()


def execute_many(session, order):
    session.execute(sa.update(Order), [{"id": order.id, "visits": 1}, {"id": 1, "visits": 1}])


def stream_again(session, _order):
    lines = in_batches(session, sa.select(Line.id))
    assert [session.scalar(sa.select(sa.literal(line))) for line in lines] == IDS


def abandon_a_stream(session, _order):
    next(in_batches(session, sa.select(Line.id)))


def commit(session, _order):
    session.commit()


def roll_back(session, _order):
    session.rollback()


every_step = pytest.mark.parametrize(
    "step",
    [
        load_lazily,
        flush,
        release_a_savepoint,
        roll_back_a_savepoint,
        execute_many,
        stream_again,
        abandon_a_stream,
        commit,
        roll_back,
    ],
)
async_drivers = pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
WITHOUT_LINES = sa.select(Order).options(orm.lazyload(Order.lines)).order_by(Order.id)


def run_async(url, driver, work):
    engine = create_async_engine(url.set(drivername=f"mysql+{driver}"), poolclass=sa.NullPool)
    SqlAlchemyOutboxStore(engine.sync_engine, OUTBOX)

    async def run():
        async with AsyncSession(engine) as session:
            return await work(session)

    return asyncio.run(run())


@pytest.mark.parametrize("session", ["pymysql", "mysqldb", "mysqlconnector"], indirect=True)
@every_step
def test_a_loop_is_complete_whatever_it_does_with_its_session(session, step):
    seen = []
    for order in in_batches(session, WITHOUT_LINES):
        seen.append(order.id)
        step(session, order)

    assert seen == IDS


@async_drivers
@every_step
def test_an_async_loop_is_complete_whatever_it_does_with_its_session(url, driver, step):
    async def loop(session):
        seen = []
        orders = await session.stream_scalars(WITHOUT_LINES.execution_options(yield_per=BATCH))
        async for order in orders:
            seen.append(sa.inspect(order).identity[0])
            await session.run_sync(step, order)
        return seen

    assert run_async(url, driver, loop) == IDS


@async_drivers
def test_an_async_stream_returns_every_aggregate(url, driver):
    async def count_lines(session):
        orders = await session.stream_scalars(sa.select(Order).execution_options(yield_per=BATCH))
        return [len(order.lines) async for order in orders]

    assert run_async(url, driver, count_lines) == [1] * ORDERS


@pytest.mark.parametrize(
    "query", [sa.select(Line), sa.select(Order.id), sa.select(Order).options(orm.raiseload("*"))]
)
def test_a_query_without_an_eager_load_keeps_streaming(session, query):
    result = session.execute(query.execution_options(yield_per=BATCH))

    next(result)

    assert result.raw.cursor.rownumber < ORDERS  # the rows that PyMySQL has read
    assert len(result.all()) == ORDERS - 1


def large_rows():
    """Select 10 MB, in 625 rows."""
    text = sa.func.repeat("x", 16_000)
    return sa.select(text).select_from(sa.join(Order, Line, sa.true()))


def test_an_abandoned_stream_is_not_read_into_memory(session):
    rows = in_batches(session, large_rows())
    next(rows)

    tracemalloc.start()
    try:
        assert session.scalar(sa.select(sa.func.count(Order.id))) == ORDERS
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 4_000_000
    assert sum(1 for _ in rows) == ORDERS * ORDERS - 1


def test_without_a_temporary_directory_only_a_loop_that_continues_fails(
    session, tmp_path, monkeypatch
):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    rows = in_batches(session, large_rows())
    next(rows)

    assert session.scalar(sa.select(sa.func.count(Order.id))) == ORDERS
    with pytest.raises(FileNotFoundError, match="temporary file"):
        list(rows)


def test_values_are_the_same_after_another_statement(session):
    values = "1.50, 1e-3, NOW(6), CURDATE(), TIME '25:00:00', x'00ff', 'é', NULL"
    query = sa.text(f"SELECT {values} FROM orders").execution_options(yield_per=BATCH)
    rows = session.execute(query)
    first = next(rows)

    session.execute(sa.select(1))

    assert rows.all() == [first] * (ORDERS - 1)


def test_the_driver_still_closes_a_stream_that_is_collected(session):
    next(in_batches(session, sa.select(Line)))
    gc.collect()

    assert len(session.scalars(sa.select(Order)).all()) == ORDERS  # without the driver's warning


def failing_in_the_last_row():
    two_rows = sa.select(Line.id).where(Line.id <= 2, Order.id == ORDERS).scalar_subquery()
    return sa.select(Order.id, two_rows).order_by(Order.id)


@pytest.mark.parametrize("session", ["pymysql", "mysqldb"], indirect=True)
@pytest.mark.parametrize(
    "use",
    [lambda session: session.execute(sa.select(1)), orm.Session.commit],
    ids=["query", "commit"],
)
def test_an_error_in_a_later_row_is_raised(session, use):
    rows = in_batches(session, failing_in_the_last_row())
    next(rows)

    with pytest.raises(sa.exc.DBAPIError, match="more than 1 row"):
        use(session)
    with pytest.raises(sa.exc.DBAPIError, match="more than 1 row"):
        list(rows)


def test_an_error_in_a_later_row_does_not_fail_a_rollback(session):
    rows = in_batches(session, failing_in_the_last_row())
    next(rows)

    session.rollback()

    with pytest.raises(sa.exc.DBAPIError, match="more than 1 row"):
        list(rows)


@async_drivers
def test_a_loop_fails_after_a_statement_in_it_was_cancelled(url, driver):
    # The large rows fill the server's buffer, so that it sends them before it sleeps.
    slow_end = sa.func.sleep(sa.case((Order.id == ORDERS, 5), else_=0))
    query = sa.select(sa.func.repeat("x", 100_000), slow_end).order_by(Order.id)

    async def loop(session):
        rows = await session.stream(query.execution_options(yield_per=BATCH))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await session.execute(sa.select(1))
        with pytest.raises(sa.exc.ResourceClosedError, match="interrupted"):
            await rows.all()

    run_async(url, driver, loop)


@pytest.mark.parametrize("session", ["pymysql", "mysqldb"], indirect=True)
@pytest.mark.parametrize("is_spooled", [False, True])
def test_the_cursor_follows_its_arraysize(session, is_spooled):
    with session.execute(sa.select(Line.__table__).execution_options(yield_per=BATCH)) as result:
        result.cursor.arraysize = 5
        if is_spooled:
            session.execute(sa.select(1))

        assert len(result.cursor.fetchmany()) == 5
