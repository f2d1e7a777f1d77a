"""An aggregate that ``map_aggregate`` has mapped is loaded as it was stored."""

import asyncio
import copy
import logging
import pickle
import random
import types
import uuid
from decimal import Decimal

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.errors import ConcurrencyError
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import map_aggregate
from pragmatic_ddd_sqlalchemy.column_types import EnumValueType, ExactDecimalType, IdType
from tests.adapters.sqlalchemy.mapping.tours import (
    Cancelled,
    Contact,
    Currency,
    Money,
    Offer,
    Seats,
    Stop,
    Tour,
    TourId,
    Visit,
)
from tests.support.durable.service import on_every_database, rows

_ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "asyncpg", "mysql": "aiomysql"}
PRICE = Money(amount=Decimal("99.50"), currency=Currency.EUR)
FEE = Money(amount=Decimal(0), currency=Currency.NOK)


def money_columns(prefix):
    yield sa.Column(f"{prefix}_amount", ExactDecimalType(12, 2))
    yield sa.Column(f"{prefix}_currency", EnumValueType(Currency))


metadata = sa.MetaData()
tours = sa.Table(
    "tours",
    metadata,
    sa.Column("id", IdType(TourId), primary_key=True),
    sa.Column("version", sa.Integer, nullable=False),
    *money_columns("offer_price"),
    *money_columns("offer_deposit"),
    sa.Column("seats", sa.Integer),
    sa.Column("telephone", sa.String(20), key="contact_phone"),
    sa.Column("contact_email", sa.String(20)),
    sa.Column("tags", sa.JSON),
    sa.Column("status", sa.String(20)),
    sa.Column("route", sa.String(20)),  # must not replace the property
    sa.Column("is_deleted", sa.Boolean, nullable=False),
)
stops = sa.Table(
    "stops",
    metadata,
    sa.Column("tour_id", sa.ForeignKey("tours.id"), primary_key=True),
    sa.Column("id", sa.String(20), primary_key=True),
    sa.Column("position", sa.Integer, nullable=False),
)
visits = sa.Table(
    "visits",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("tour_id", nullable=False),
    sa.Column("stop_id", nullable=False),
    sa.Column("sight", sa.String(20)),
    *money_columns("fee"),
    sa.ForeignKeyConstraint(["tour_id", "stop_id"], ["stops.tour_id", "stops.id"]),
)
map_aggregate(Tour, tours, children={Stop: stops, Visit: visits})


def service(engine):
    return Application.service("tours", engine, metadata=metadata, events=[Cancelled], roles=[])


@pytest.fixture
def app(new_engine, database):
    metadata.create_all(database, [tours, stops, visits])
    with database.begin() as connection:
        for table in (visits, stops, tours):
            connection.execute(sa.delete(table))
    return service(new_engine())


@pytest.fixture
def tour(app):
    first = Stop(id="c", visits=[Visit(sight="tower", fee=FEE), Visit(sight="park")])
    route = [first, Stop(id="a"), Stop(id="b")]
    tour = Tour(id=TourId(uuid.uuid4()), offer=Offer(PRICE), stops=route)
    with app.unit_of_work() as work:
        work.add(tour)
        work.commit()
    return tour


def reload(app, tour):
    with app.session() as session:
        return session.get(Tour, tour.id)


def edit(tour):
    tour.offer = Offer(PRICE, deposit=FEE)
    tour.seats = Seats(3)
    tour.contact = Contact(phone="1")
    tour.tags.append("sale")
    tour.stops[0].visits[0].fee = None
    tour.stops[0].visits.pop()
    tour.stops.insert(1, Stop(id="z", visits=[Visit(sight="zoo")]))
    tour.mark_deleted()
    tour.cancel()


def check_edited(loaded, database):
    assert loaded.offer == Offer(PRICE, FEE)
    assert (loaded.seats, loaded.contact, loaded.tags) == (Seats(3), Contact("1"), ["sale"])
    assert (loaded.status, loaded.route, loaded.is_deleted) == ("cancelled", "czab", True)
    sights = [(visit.sight, visit.fee) for stop in loaded.stops for visit in stop.visits]
    assert sights == [("tower", None), ("zoo", None)]
    events = rows(database, "SELECT aggregate_id, aggregate_version FROM outbox_message")
    assert events == [(str(loaded.id.value), 2)]


@on_every_database
def test_an_aggregate_is_stored_changed_and_deleted_as_a_whole(app, tour, database, caplog):
    with app, app.unit_of_work() as work:
        loaded = work.get(Tour, str(tour.id.value))
        assert attrs.asdict(loaded) == attrs.asdict(tour)
        assert (loaded.contact, loaded.stops[0].visits[0].fee) == (None, FEE)
        edit(loaded)
        work.commit()
    check_edited(reload(app, tour), database)

    with app.session() as session, session.begin():
        session.delete(session.get(Tour, tour.id))

    assert rows(database, "SELECT 1 FROM stops UNION SELECT 1 FROM visits") == []
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


@on_every_database
def test_an_async_unit_of_work_needs_no_lazy_load(tour, database):
    async def change():
        backend = database.url.get_backend_name()
        url = database.url.set(drivername=f"{backend}+{_ASYNC_DRIVERS[backend]}")
        app = service(create_async_engine(url))
        async with app.lifespan():
            async with app.unit_of_work() as work:
                edit(await work.get(Tour, tour.id))
                await work.commit()
            async with app.session() as session:
                return await session.get(Tour, tour.id)

    check_edited(asyncio.run(change()), database)


@on_every_database
def test_changes_of_different_children_conflict(app, tour):
    with app.unit_of_work() as first, app.unit_of_work() as second:
        reordered = first.get(Tour, tour.id)
        repriced = second.get(Tour, tour.id)
        reordered.stops.reverse()
        first.commit()
        repriced.stops[0].visits[0].fee = PRICE
        with pytest.raises(ConcurrencyError):
            second.commit()


def swap(tour):
    tour.stops[0], tour.stops[2] = tour.stops[2], tour.stops[0]


def replace_in_place(tour):
    tour.stops[:] = [tour.stops[2], Stop(id="x"), tour.stops[0]]


def assign(tour):
    tour.stops = [tour.stops[2], Stop(id="x"), tour.stops[0]]


def remove_and_extend(tour):
    del tour.stops[:2]
    tour.stops += [Stop(id="2"), Stop(id="1")]


def shuffle_new_children(tour):
    tour.stops.extend(Stop(id=name) for name in "xyz")
    random.Random(1).shuffle(tour.stops)


def sort(tour):
    tour.stops.sort(key=lambda stop: stop.id)


def move_to_end(tour):
    tour.stops.append(tour.stops.pop(0))


def recreate_with_the_same_ids(tour):
    tour.stops = [Stop(id="a"), Stop(id="c", visits=[Visit(sight="zoo")])]


@pytest.mark.parametrize(
    "change",
    [
        swap,
        replace_in_place,
        assign,
        remove_and_extend,
        shuffle_new_children,
        sort,
        move_to_end,
        recreate_with_the_same_ids,
    ],
)
def test_a_list_keeps_its_order(app, tour, change):
    expected = types.SimpleNamespace(stops=list(tour.stops))
    change(expected)
    with app.unit_of_work() as work:
        change(work.get(Tour, tour.id))
        work.commit()
    with app.unit_of_work() as work:
        loaded = work.get(Tour, tour.id)
        work.commit()  # loading changes nothing, despite gaps

    assert [(stop.id, len(stop.visits)) for stop in loaded.stops] == [
        (stop.id, len(stop.visits)) for stop in expected.stops
    ]
    assert loaded.version == 2


@pytest.mark.parametrize("removes_first", [False, True])
def test_a_child_moves_to_another_parent(app, tour, removes_first):
    with app.unit_of_work() as work:
        source, target, _ = work.get(Tour, tour.id).stops
        if removes_first:
            target.visits.append(source.visits.pop())
        else:
            target.visits.append(source.visits[-1])
            source.visits.pop()
        work.commit()

    assert [len(stop.visits) for stop in reload(app, tour).stops] == [1, 1, 0]


@pytest.mark.parametrize(
    "reorder", [lambda visits: visits.reverse(), lambda visits: visits.append(visits.pop(0))]
)
def test_reordering_without_a_position_column_is_rejected(app, tour, reorder):
    with app.unit_of_work() as work:
        visits = work.get(Tour, tour.id).stops[0].visits
        visits.insert(2, Visit(sight="zoo"))
        work.session.flush()
        reorder(visits)
        with pytest.raises(ValueError, match=r"the order of Stop\._visits is not stored"):
            work.commit()

    assert [visit.sight for visit in reload(app, tour).stops[0].visits] == ["tower", "park"]


def test_a_list_without_a_position_column_can_be_out_of_order_until_the_flush(app, tour):
    with app.unit_of_work() as work:
        visits = work.get(Tour, tour.id).stops[0].visits
        visits.reverse()
        visits.sort(key=lambda visit: visit.id)
        work.commit()

    assert [visit.sight for visit in reload(app, tour).stops[0].visits] == ["tower", "park"]


@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_savepoint_undoes_values_and_order(app, tour, is_flushed):
    with app.session() as session:
        loaded = session.get(Tour, tour.id)
        savepoint = session.begin_nested()
        loaded.stops.reverse()
        if is_flushed:
            session.flush()
        savepoint.rollback()
        assert loaded.route == "cab"
        savepoint = session.begin_nested()
        edit(loaded)
        savepoint.rollback()

        assert attrs.asdict(loaded) == attrs.asdict(tour)


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda tour: pickle.loads(pickle.dumps(tour))])
def test_a_copy_can_be_changed_and_merged(app, tour, clone):
    copied = clone(reload(app, tour))
    swap(copied)
    copied.seats = Seats(1)
    with app.session() as session, session.begin():
        session.merge(copied)

    loaded = reload(app, tour)
    assert (loaded.route, loaded.seats) == ("bac", Seats(1))


@on_every_database
def test_a_query_compares_whole_values(app, tour):
    alias = orm.aliased(Tour)
    with app.session() as session:
        query = sa.select(Tour)
        assert session.scalar(query.filter_by(offer=Offer(PRICE), contact=None)) == tour
        assert session.scalar(query.where(Tour.offer != Offer(PRICE, FEE))) == tour
        assert session.scalar(query.where(Tour.offer != Offer(PRICE))) is None
        assert session.scalar(sa.select(alias).where(alias.seats == Seats(8))) == tour
    with pytest.raises(TypeError, match="use the columns"):
        Tour.offer.in_([])


def test_a_value_that_would_load_differently_is_rejected(tour):
    with pytest.raises(TypeError, match=r"Tour\.offer\.deposit stores only Money, got int"):
        tour.offer = Offer(FEE, deposit=5)
    with pytest.raises(ValueError, match="would be loaded as None"):
        tour.contact = Contact()

    assert tour.offer == Offer(PRICE)


def test_a_failed_command_leaves_nothing_in_a_detached_aggregate(app, tour):
    def fail(tour):
        edit(tour)
        swap(tour)
        raise ValueError("sold out")

    expected = attrs.asdict(tour) | {"_status": "cancelled", "version": 2}
    commands = CommandExecutor(app.unit_of_work)
    with pytest.raises(ValueError, match="sold out"):
        commands.execute(tour, fail)
    commands.execute(tour, Tour.cancel)

    assert attrs.asdict(reload(app, tour)) == expected
