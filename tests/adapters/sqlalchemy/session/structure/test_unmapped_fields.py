"""A field without a column is rejected or named, unless it is transient on purpose."""

import datetime as dt
import functools
import unittest.mock
from typing import ClassVar, Final

import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm

from pragmatic_ddd import Entity
from pragmatic_ddd.errors import ConfigurationError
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


@pytest.fixture
def app(base, new_engine):
    return Application.service("shop", new_engine(), metadata=base.metadata, roles=[])


def store(app, base, instance):
    base.metadata.create_all(app.engine)
    with app.session() as session, session.begin():
        session.add(instance)


def rejected_by_the_start(app):
    """Return the fields for which the start fails, which must be the errors of ``doctor``."""
    errors = [finding.problem for finding in app.diagnose() if finding.severity == "error"]
    with pytest.raises(ConfigurationError) as raised:
        app.start()
    assert names_in(errors) == names_in(raised.value.problems)
    return names_in(errors)


@pytest.mark.parametrize("is_configured", [False, True])
def test_imperative_roots_and_children(base, app, is_configured):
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

    # Only configuring shows that a relationship without a delete cascade holds children.
    assert rejected_by_the_start(app) == ["Hotel._status", *["Room.beds"] * is_configured]
    with pytest.raises(TypeError, match=r'properties={"_status": table\.c\.status}'):
        store(app, base, Hotel(id=1, rooms=[]))
    with pytest.raises(TypeError, match=r"Room\.beds is not mapped"):
        store(app, base, Room(id=1, beds=2))


def test_a_field_of_a_dataclass_is_rejected_at_the_start(base, app):
    class Hotel(orm.MappedAsDataclass, base, Versioned, AggregateRoot):
        __tablename__ = "hotels"
        __transient__ = ("quote",)
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        stars: int = 0
        quote: int = 0

    assert rejected_by_the_start(app) == ["Hotel.stars"]


@pytest.mark.parametrize("is_in_child", [False, True])
def test_a_value_without_a_column_fails_the_commit(base, app, is_in_child):
    class Closable:
        is_open: orm.Mapped[bool] = orm.mapped_column(default=True)
        reason = None

        def close(self, reason):
            self.is_open = False
            self.reason = reason

    class Room(base, Closable):
        __tablename__ = "rooms"
        hotel_id = orm.mapped_column(sa.ForeignKey("hotels.id"))

    class Hotel(base, Closable, Versioned, AggregateRoot):
        __tablename__ = "hotels"
        rooms = orm.relationship(Room)

    cls = Room if is_in_child else Hotel

    def close(reason, session: orm.Session):
        session.get_one(cls, 1).close(reason)

    store(app, base, Hotel(id=1, rooms=[Room(id=1)]))
    with pytest.raises(TypeError, match=rf"{cls.__name__}\.reason is not mapped.*__transient__"):
        app.execute(close, "flooded")
    with app.session() as session:
        assert session.get_one(cls, 1).is_open

    app.execute(close, None)  # the default is what a load gives too


def test_constants_caches_and_attached_attributes_do_not_fail_a_commit(base, app):
    class Hotel(base, Versioned, AggregateRoot, pytest.MonkeyPatch):
        __tablename__ = "hotels"
        __transient__ = ("_quote",)
        max_rooms: int = 50
        guests: list[str] = []  # noqa: RUF012  # each instance gets a copy

        @functools.cached_property
        def rating(self):
            return 5

        @orm.reconstructor
        def reset(self):
            self.prices = {}

        def quote(self):
            self.is_quoting = True
            self._quote = self.rating * self.max_rooms
            del self.is_quoting

    hotel = Hotel(id=1)
    pytest.MonkeyPatch.__init__(hotel)  # an installed mixin sets its attributes
    hotel.reset()
    hotel.quote()
    hotel.gateway = unittest.mock.Mock()
    hotel.can_edit = True
    store(app, base, hotel)

    with app.session() as session:
        assert session.get_one(Hotel, 1).max_rooms == 50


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


def test_a_sqlmodel_class_is_quiet_until_it_uses_an_audit_field(base, reported):
    class Model(sqlmodel.SQLModel, registry=base.registry):
        pass

    class Hotel(Model, Versioned, AggregateRoot, table=True):
        __transient__ = ("_quote",)
        id: int = sqlmodel.Field(primary_key=True)
        _quote: int = 0

    assert reported(base.metadata) == []
    with pytest.raises(TypeError, match=r"Hotel\.is_deleted is not mapped"):
        Hotel(id=1).mark_deleted()


def test_an_audit_field_is_rejected_when_it_is_used(base, reported):
    class Hotel(base, AggregateRoot):
        __tablename__ = "hotels"
        created_at: orm.Mapped[dt.datetime]

    class Unmapped(AggregateRoot):
        pass

    Unmapped(id=1).mark_deleted()
    Hotel().mark_created(NOW)
    assert reported(base.metadata) == []
    hotel = Hotel()
    with pytest.raises(TypeError, match=r"Hotel\.created_by is not mapped"):
        hotel.mark_created(NOW, by="ann")
    with pytest.raises(TypeError, match=r"Hotel\.updated_at is not mapped"):
        hotel.mark_modified(NOW)
    assert (hotel.created_at, hotel.updated_at) == (None, None)


def test_a_child_that_is_imported_after_the_start_is_checked_when_it_is_written(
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

        with pytest.raises(TypeError, match=r"Room\.beds is not mapped"):
            store(app, base, Hotel(id=1, rooms=[Room(beds=2)]))

    assert names_in(caplog.messages) == ["Hotel.stars"]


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
