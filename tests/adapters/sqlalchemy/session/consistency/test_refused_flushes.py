"""A constraint that states the rule of an invariant does not hide that invariant."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import BrokenRuleAggregateError
from pragmatic_ddd_app import (
    AggregateRoot,
    Application,
    RefusedByDatabaseError,
    Versioned,
    invariant,
)
from tests.support.databases import EVERY_DATABASE, own_database


class Base(orm.DeclarativeBase):
    pass


class Seat(Base):
    __tablename__ = "seats"
    __table_args__ = (sa.UniqueConstraint("booking_id", "kind"),)
    id = orm.mapped_column(sa.Integer, primary_key=True)
    booking_id = orm.mapped_column(sa.ForeignKey("bookings.id"))
    kind = orm.mapped_column(sa.String(10))


class Booking(Base, Versioned, AggregateRoot, name="refused.booking"):
    __tablename__ = "bookings"
    __table_args__ = (sa.CheckConstraint("credit >= 0"),)
    id = orm.mapped_column(sa.Integer, primary_key=True)
    code = orm.mapped_column(sa.String(10), unique=True)
    credit = orm.mapped_column(sa.Integer, default=0)
    status = orm.mapped_column(sa.String(10), server_default="open")
    seats = orm.relationship(Seat, cascade="all, delete-orphan")

    @invariant("has no status")
    def has_a_status(self):
        return self.status is not None

    @invariant("repeats a kind of seat")
    def kinds_are_unique(self):
        return len({seat.kind for seat in self.seats}) == len(self.seats)

    @invariant("is in debt")
    def has_credit(self):
        return self.credit is not None and self.credit >= 0


@pytest.fixture(scope="module", params=EVERY_DATABASE)
def app(request, tmp_path_factory):
    with own_database(request.param, tmp_path_factory.mktemp("refused")) as url:
        app = Application.service("shop", sa.create_engine(url), metadata=sa.MetaData(), roles=[])
        Base.metadata.create_all(app.engine)
        with app.session() as session:
            session.add(Booking(id=1, code="taken", seats=[Seat(kind="party")]))
            session.commit()
        yield app
        app.engine.dispose()


def book_twice(work: IUnitOfWork) -> None:
    work.add(Booking(id=2, seats=[Seat(kind="party"), Seat(kind="party")]))


def add_the_same_seat(work: IUnitOfWork) -> None:
    work.get(Booking, 1).seats.append(Seat(kind="party"))


def overdraw(work: IUnitOfWork) -> None:
    work.get(Booking, 1).credit = -1


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (book_twice, "kinds_are_unique"),
        (add_the_same_seat, "kinds_are_unique"),
        (overdraw, "has_credit"),
    ],
)
@pytest.mark.parametrize("is_joined", [False, True])
def test_the_caller_gets_the_broken_invariant(app, command, code, is_joined):
    def run() -> list[str]:
        with pytest.raises(BrokenRuleAggregateError) as raised:
            app.execute(command)
        return [error.code for error in raised.value]

    def run_joined(session: orm.Session) -> list[str]:
        session.connection()
        return run()

    assert (app.execute(run_joined) if is_joined else run()) == [code]
    with app.session() as session:
        assert session.execute(sa.select(Booking.credit, Booking.version)).all() == [(0, 1)]
        assert len(session.scalars(sa.select(Seat)).all()) == 1


def test_values_that_the_insert_would_generate_break_no_invariant(app):
    booking = Booking(id=3, code="taken")

    def reuse_a_code(work: IUnitOfWork) -> None:
        work.add(booking)

    with pytest.raises(RefusedByDatabaseError):
        app.execute(reuse_a_code)
    assert (booking.credit, booking.status) == (None, None)


def test_an_earlier_flush_keeps_its_error_because_the_aggregate_may_be_incomplete(app):
    with app.session() as session:
        session.add(Booking(id=4, code="taken", seats=[Seat(kind="party"), Seat(kind="party")]))

        with pytest.raises(sa.exc.IntegrityError):
            session.flush()
