"""A new aggregate that a stored object lists must be added before the commit."""

import asyncio
import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import AggregateRoot, DomainEvent, IUnitOfWork
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app import Application, Versioned

pytestmark = pytest.mark.filterwarnings("ignore:Object of type .* not in session")

REFUSAL = r"has a new \w+ that was never added.*work\.add\(\) or session\.add\(\)"


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Booked(DomainEvent, name="unadded.booking.booked"):
    pass


class Guest(Base, Versioned, AggregateRoot, name="unadded.guest"):
    __tablename__ = "guests"
    name = orm.mapped_column(sa.String(20))


class Hotel(Base):
    """It is neither an aggregate nor a child."""

    __tablename__ = "hotels"


class Service(Base):
    __tablename__ = "services"


class Voucher(Base):
    __tablename__ = "vouchers"
    booking_id = orm.mapped_column(sa.ForeignKey("bookings.id"))
    booking = orm.relationship("Booking", cascade="")


booked_services = sa.Table(
    "booked_services",
    Base.metadata,
    sa.Column("booking_id", sa.ForeignKey("bookings.id")),
    sa.Column("service_id", sa.ForeignKey("services.id")),
)


class Booking(Base, Versioned, AggregateRoot, name="unadded.booking"):
    __tablename__ = "bookings"
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "single"}  # noqa: RUF012  # SQLAlchemy reads it
    kind = orm.mapped_column(sa.String(20))
    nights = orm.mapped_column(sa.Integer, nullable=False, default=1)
    code = orm.mapped_column(sa.String(20), unique=True)
    guest_id = orm.mapped_column(sa.ForeignKey("guests.id"))
    hotel_id = orm.mapped_column(sa.ForeignKey("hotels.id"))
    guest = orm.relationship(Guest, backref="bookings")
    hotel = orm.relationship(Hotel, backref=orm.backref("bookings", lazy="dynamic"))
    services = orm.relationship(Service, secondary=booked_services, backref="bookings")

    @orm.validates("nights")
    def check_nights(self, _name, nights):
        if nights < 1:
            raise ValueError("too few nights")
        return nights


class GroupBooking(Booking, name="unadded.group-booking"):
    __mapper_args__ = {"polymorphic_identity": "group"}  # noqa: RUF012  # SQLAlchemy reads it


def an_app(engine):
    return Application.service("inn", engine, metadata=sa.MetaData(), events=[Booked], roles=[])


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/inn.db")
    yield engine
    engine.dispose()


@pytest.fixture
def app(engine):
    app = an_app(engine)
    app.store.table.metadata.create_all(engine)
    Base.metadata.create_all(engine)
    with app.session() as session, session.begin():
        session.add_all(cls(id=1) for cls in (Guest, Hotel, Service, Voucher))
    yield app
    app.shutdown()


@pytest.fixture
def session(app):
    with app.session() as session:
        yield session
        session.rollback()


@pytest.fixture(params=["loaded list", "unloaded list"])
def guest(request, session):
    guest = session.get_one(Guest, 1)
    if request.param == "loaded list":
        assert guest.bookings == []
    return guest


def book(guest):
    booking = Booking(id=1, guest=guest)
    booking.collect_event(Booked(aggregate_id="1"))
    return booking


def stored(app):
    """Return the guest of each booking, and the number of events."""
    with app.session() as session:
        return session.scalars(sa.select(Booking.guest_id)).all(), app.store.backlog().pending


def test_a_command_that_omits_the_add_stores_nothing(app):
    def register_and_book(work: IUnitOfWork) -> None:
        guest = work.get(Guest, 1)
        guest.name = "Ann"
        book(guest)

    with pytest.raises(UnitOfWorkError, match=rf"Guest\.bookings {REFUSAL}"):
        app.execute(register_and_book)

    with app.session() as session:
        assert session.get_one(Guest, 1).name is None


@pytest.mark.parametrize("flushes", [False, True])
def test_a_plain_session_cannot_commit_until_it_has_added_it(app, session, guest, flushes):
    booking = book(guest)
    if flushes:
        session.flush()

    for _ in range(2):
        with pytest.raises(UnitOfWorkError, match=REFUSAL):
            session.commit()
    session.add(booking)
    session.commit()

    assert stored(app) == ([1], 1)


def list_by_a_new_guest(session):
    guest = Guest(id=2)
    session.add(guest)
    Booking(guest=guest)


LISTINGS = {
    "dynamic list": lambda session: Booking(hotel=session.get(Hotel, 1)),
    "many-to-many": lambda session: Booking(services=[session.get(Service, 1)]),
    "no cascade": lambda session: setattr(session.get(Voucher, 1), "booking", Booking()),
    "subclass": lambda session: GroupBooking(guest=session.get(Guest, 1)),
    "new holder": list_by_a_new_guest,
}


@pytest.mark.parametrize("listing", LISTINGS)
def test_every_relationship_counts_even_without_an_event(session, listing):
    LISTINGS[listing](session)

    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        session.commit()


def test_a_released_savepoint_leaves_the_check_to_the_commit(session, guest):
    with session.begin_nested():
        book(guest)

    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        session.commit()


def test_an_async_session_is_checked_too(app, engine):
    async def book_without_adding():
        async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        async_app = an_app(async_engine)
        try:
            async with async_app, async_app.session() as session, session.begin():
                book(await session.get_one(Guest, 1))
        finally:
            await async_engine.dispose()

    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        asyncio.run(book_without_adding())

    assert stored(app) == ([], 0)


# What correct programs write


def test_a_command_can_add_what_a_joined_command_has_built(app):
    def build(work: IUnitOfWork) -> Booking:
        return book(work.get(Guest, 1))

    def build_and_add(work: IUnitOfWork) -> None:
        work.add(app.execute(build))

    app.execute(build_and_add)

    assert stored(app) == ([1], 1)


def test_a_command_can_register_it(app):
    with app.unit_of_work() as work:
        work.register(book(work.get(Guest, 1)))
        work.session.flush()
        work.commit()

    assert stored(app) == ([1], 1)


def append(_session, guest):
    guest.bookings.append(book(None))


def add_after_a_query(session, guest):
    booking = book(guest)
    session.scalars(sa.select(Booking)).all()
    session.add(booking)


def merge(session, guest):
    session.merge(book(guest))


@pytest.mark.parametrize("store", [append, add_after_a_query, merge])
def test_it_can_enter_the_session_in_any_way(app, session, guest, store):
    store(session, guest)
    session.commit()

    assert stored(app) == ([1], 1)


def test_it_can_be_saved_in_bulk(app, session, guest):
    session.bulk_save_objects([Booking(id=1, guest=guest, guest_id=guest.id)])
    session.commit()

    assert stored(app) == ([1], 0)


def refer_by_id(_session, guest):
    Booking(id=1, guest_id=guest.id).collect_event(Booked(aggregate_id="1"))


def clear_the_reference(session, guest):
    booking = book(guest)
    session.flush()
    booking.guest = None


def roll_back_a_savepoint(session, guest):
    with session.begin_nested() as savepoint:
        book(guest)
        session.flush()
        savepoint.rollback()


def fail_in_the_constructor(_session, guest):
    with contextlib.suppress(ValueError):
        Booking(guest=guest, nights=0)


def expunge(session, guest):
    booking = book(guest)
    session.add(booking)
    session.expunge(booking)


@pytest.mark.parametrize(
    "drop",
    [refer_by_id, clear_the_reference, roll_back_a_savepoint, fail_in_the_constructor, expunge],
)
def test_a_candidate_can_be_dropped(app, session, guest, drop):
    drop(session, guest)
    session.commit()

    assert stored(app) == ([], 0)


def test_an_insert_can_fail_in_a_savepoint(app, session, guest):
    session.add(Booking(id=2, code="taken"))
    booking = Booking(id=1, guest=guest, code="taken")

    with pytest.raises(IntegrityError), session.begin_nested():
        session.add(booking)
    session.commit()

    assert stored(app) == ([None], 0)
