"""A streamed query returns every row although its eager loads use the same connection."""

import asyncio
import gc

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from tests.support.databases import own_database

pytestmark = pytest.mark.service("mariadb")

ORDERS = 25
BATCH = 10


class Base(orm.DeclarativeBase):
    pass


class Line(Base):
    __tablename__ = "order_lines"
    id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("orders.id"), primary_key=True)


class Order(Base):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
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


@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
def test_an_async_stream_returns_every_aggregate(url, driver):
    engine = create_async_engine(url.set(drivername=f"mysql+{driver}"), poolclass=sa.NullPool)
    SqlAlchemyOutboxStore(engine.sync_engine, OUTBOX)

    async def count_lines():
        async with AsyncSession(engine) as session:
            orders = await session.stream_scalars(
                sa.select(Order).execution_options(yield_per=BATCH)
            )
            return [len(order.lines) async for order in orders]

    assert asyncio.run(count_lines()) == [1] * ORDERS


@pytest.mark.parametrize(
    "query", [sa.select(Line), sa.select(Order.id), sa.select(Order).options(orm.raiseload("*"))]
)
def test_a_query_without_an_eager_load_keeps_streaming(session, query):
    result = session.execute(query.execution_options(yield_per=BATCH))

    next(result)

    assert result.raw.cursor.rownumber < ORDERS  # the rows that PyMySQL has read
    assert len(result.all()) == ORDERS - 1


def test_an_abandoned_stream_is_not_read_into_memory(session):
    result = session.execute(sa.select(Line).execution_options(yield_per=BATCH))
    next(result)

    with pytest.warns(UserWarning, match="unbuffered result was left incomplete"):
        assert len(session.scalars(sa.select(Order)).all()) == ORDERS

    assert result.raw.cursor.rownumber < ORDERS
    result.close()


def test_the_driver_still_closes_a_stream_that_is_collected(session):
    next(in_batches(session, sa.select(Line)))
    gc.collect()

    assert len(session.scalars(sa.select(Order)).all()) == ORDERS  # without the driver's warning


def test_an_error_in_a_later_row_is_raised(session):
    two_rows = sa.select(Line.id).where(Line.id <= 2, Order.id == ORDERS).scalar_subquery()

    with pytest.raises(sa.exc.DBAPIError, match="more than 1 row"):
        list(in_batches(session, sa.select(Order, two_rows).order_by(Order.id)))


@pytest.mark.parametrize("session", ["pymysql", "mysqldb"], indirect=True)
@pytest.mark.parametrize("reads_ahead", [False, True])
def test_the_cursor_follows_its_arraysize(session, reads_ahead):
    with session.execute(sa.select(Line.__table__).execution_options(yield_per=BATCH)) as result:
        result.cursor.arraysize = 5
        if reads_ahead:
            result.cursor.read_ahead()

        assert len(result.cursor.fetchmany()) == 5
