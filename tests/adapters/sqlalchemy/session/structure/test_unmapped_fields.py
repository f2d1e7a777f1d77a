"""A field without a column is named, unless it is transient on purpose."""

import datetime as dt
import functools
from typing import ClassVar, Final

import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm

from pragmatic_ddd import Entity
from pragmatic_ddd_app import AggregateRoot, Application, DomainEvent, Versioned

NOW = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)


class Noted(DomainEvent, name="unmapped.noted"):
    pass


def names_in(messages):
    return sorted(
        message.split()[0].rpartition(">.")[2] for message in messages if "is not mapped" in message
    )


@pytest.fixture
def base():
    class Base(orm.DeclarativeBase):
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    yield Base
    Base.registry.dispose()


@pytest.fixture
def reported(new_engine, caplog):
    """Return a function that lists the fields that both the start and ``doctor`` name."""

    def start(metadata):
        with Application.service(
            "shop", new_engine(), metadata=metadata, events=[Noted], roles=[]
        ) as app:
            names = names_in(caplog.messages)
            assert names_in(finding.problem for finding in app.diagnose()) == names
        return names

    return start


@pytest.mark.parametrize("is_configured", [False, True])
def test_imperative_roots_and_children(base, reported, caplog, is_configured):
    class Room(Entity):
        beds: int

    class Hotel(AggregateRoot):
        __transient__ = ("quote",)
        rooms: list[Room]
        _status: str = "open"
        quote: int = 0

    key = functools.partial(sa.Column, "id", sa.Integer, primary_key=True)
    hotels = sa.Table("hotels", base.metadata, key(), sa.Column("status", sa.Text))
    rooms = sa.Table("rooms", base.metadata, key(sa.ForeignKey("hotels.id")))
    base.registry.map_imperatively(Hotel, hotels)
    base.registry.map_imperatively(
        Room, rooms, properties={"hotel": orm.relationship(Hotel, backref="rooms")}
    )
    if is_configured:
        base.registry.configure()

    assert reported(base.metadata) == ["Hotel._status", "Room.beds"]
    assert 'properties={"_status": table.c.status}' in caplog.text


@pytest.mark.parametrize("is_configured", [False, True])
def test_declarative_roots_and_children(base, reported, is_configured):
    class City(base):
        __tablename__ = "cities"
        outside_the_aggregate: int = 0

    class Room(base):
        __tablename__ = "rooms"
        hotel_id = orm.mapped_column(sa.ForeignKey("hotels.id"))

        def __init__(self):
            self.beds = 1

        def clean(self):
            self.__is_clean = True

    class Hotel(base, Versioned, AggregateRoot):
        __tablename__ = "hotels"
        __transient__ = "quote"
        city_id = orm.mapped_column(sa.ForeignKey("cities.id"))
        city = orm.relationship(City)
        rooms: orm.Mapped[list["Room"]] = orm.relationship()
        stars: int = 0
        limit: ClassVar[int] = 3
        floors: Final = 3

        @orm.reconstructor
        def loaded(self):
            self.cache = {}

        def close(self):
            self.quote = self.cache = None
            self.mark_deleted()

    class Hostel(Hotel):
        __transient__ = ("mood",)
        mood: str = ""

    if is_configured:
        base.registry.configure()

    assert reported(base.metadata) == [
        "Hotel.is_deleted",
        "Hotel.stars",
        "Room._Room__is_clean",
        "Room.beds",
    ]


def test_a_sqlmodel_class_is_quiet_until_it_uses_an_audit_field(base, reported, caplog):
    class Model(sqlmodel.SQLModel, registry=base.registry):
        pass

    class Hotel(Model, Versioned, AggregateRoot, table=True):
        __transient__ = ("_quote",)
        id: int = sqlmodel.Field(primary_key=True)
        _quote: int = 0

    assert reported(base.metadata) == []
    Hotel(id=1).mark_deleted()
    assert names_in(caplog.messages) == ["Hotel.is_deleted"]


def test_an_audit_field_is_reported_once_when_it_is_used(base, reported, caplog):
    class Hotel(base, AggregateRoot):
        __tablename__ = "hotels"
        created_at: orm.Mapped[dt.datetime]

    class Unmapped(AggregateRoot):
        pass

    Unmapped(id=1).mark_deleted()
    Hotel().mark_created(NOW)
    assert reported(base.metadata) == []
    for _ in range(2):
        Hotel().mark_created(NOW, by="ann")
        Hotel().mark_modified(NOW)
    assert names_in(caplog.messages) == ["Hotel.created_by", "Hotel.updated_at"]


def test_a_child_that_is_imported_after_the_start_is_reported_with_the_first_event(
    base, new_engine, caplog
):
    class Hotel(base, Versioned, AggregateRoot, name="unmapped.hotel"):
        __tablename__ = "hotels"
        rooms = orm.relationship("Room")
        stars: int = 0

    with Application.service(
        "shop", new_engine(), metadata=base.metadata, events=[Noted], roles=[]
    ) as app:

        class Room(base):
            __tablename__ = "rooms"
            hotel_id = orm.mapped_column(sa.ForeignKey("hotels.id"))
            beds: int = 0

        base.metadata.create_all(app.engine)
        hotel = Hotel(id=1, rooms=[Room()])
        hotel.collect_event(Noted(aggregate_id=1))
        with app.session() as session, session.begin():
            session.add(hotel)

    assert names_in(caplog.messages) == ["Hotel.stars", "Room.beds"]


def test_an_installed_base_class_is_not_reported(base, reported):
    class Order(base, Versioned, AggregateRoot, pytest.MonkeyPatch, name="unmapped.installed"):
        __tablename__ = "orders"

        def remember(self):
            self.note = ""

    assert reported(base.metadata) == ["Order.note"]


def test_a_private_field_is_declared_transient_as_the_class_spells_it(base, reported):
    class Hotel(base, Versioned, AggregateRoot):
        __tablename__ = "hotels"
        __transient__ = ("__quote",)

        def close(self):
            self.__quote = None
            self.__is_open = False

    assert reported(base.metadata) == ["Hotel._Hotel__is_open"]
