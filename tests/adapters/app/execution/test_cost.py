"""A command does not prepare again what never changes."""

import gc
import weakref

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, IUnitOfWork, invariant
from pragmatic_ddd_app import Application, Versioned
from tests.support.calls import count_calls


class Base(orm.DeclarativeBase):
    pass


class Meter(Base, Versioned, AggregateRoot, name="cost.meter"):
    __tablename__ = "meters"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    reading: orm.Mapped[int]


class Line(Base):
    __tablename__ = "lines"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    cart_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("carts.id"))
    quantity: orm.Mapped[int]


class Cart(Base, Versioned, AggregateRoot, name="cost.cart"):
    __tablename__ = "carts"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    lines: orm.Mapped[list[Line]] = orm.relationship(cascade="all, delete-orphan")

    @invariant("a cart needs a line")
    def has_lines(self) -> bool:
        return bool(self.lines)


def advance(meter_id: int, work: IUnitOfWork) -> None:
    work.get(Meter, meter_id).reading += 1


def add_item(cart_id: int, work: IUnitOfWork) -> None:
    work.get(Cart, cart_id).lines[0].quantity += 1


class Meters:
    def advance(self, meter_id: int, work: IUnitOfWork) -> None:
        advance(meter_id, work)


@pytest.fixture
def app(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/cost.db")
    app = Application.service("cost", engine, metadata=Base.metadata, roles=[])
    Base.metadata.create_all(engine)
    with app.session() as session, session.begin():
        session.add(Meter(id=1, reading=0))
        session.add(Cart(id=1, lines=[Line(quantity=1) for _ in range(5)]))
    yield app
    engine.dispose()


def warm_calls(function, *arguments):
    return min(count_calls(function, *arguments) for _ in range(3))


@pytest.mark.parametrize(
    ("command", "limit"), [(advance, 1.6), (Meters().advance, 1.6), (add_item, 3.3)]
)
def test_the_calls_of_a_command_are_bounded(app, command, limit):
    """The limit is a ratio, because the counts depend on the versions of Python and SQLAlchemy."""

    def advance_in_session():
        with app.session() as session, session.begin():
            session.get_one(Meter, 1).reading += 1

    ratio = warm_calls(app.execute, command, 1) / warm_calls(advance_in_session)

    assert ratio < limit


def test_neither_a_closure_nor_the_object_of_a_method_is_kept(app):
    def handle_request():
        meters = Meters()

        def command(meter_id: int, work: IUnitOfWork) -> None:
            meters.advance(meter_id, work)

        app.execute(command, 1)
        app.execute(meters.advance, 1)
        return weakref.ref(meters)

    reference = handle_request()
    gc.collect()

    assert reference() is None
