"""A saga stores what its methods change, or reports that it cannot."""

import dataclasses
import datetime as dt
import functools
import types
import uuid
from decimal import Decimal
from typing import ClassVar

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.associationproxy import association_proxy
from sqlalchemy.ext.mutable import MutableDict, MutableList

from pragmatic_ddd import Saga, handles, starts_with
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Retry
from pragmatic_ddd_sqlalchemy import ExactDecimalType, Versioned
from tests.support.durable.service import on_every_database, rows
from tests.support.durable.workflow import (
    Begun,
    Moved,
    TimedOut,
    a_saga_app,
    idle,
    send,
)


class Base(orm.DeclarativeBase):
    pass


class Tally:
    """Has no ``__eq__``."""

    def __init__(self, count=0):
        self.count = count


class TallyType(sa.TypeDecorator):
    impl = sa.Integer
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value.count

    def process_result_value(self, value, dialect):
        return Tally(value)


class HexUuid(sa.TypeDecorator):
    impl = sa.String(32)
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value.hex

    def process_result_value(self, value, dialect):
        return uuid.UUID(value)


class PaddedNumber(sa.TypeDecorator):
    impl = sa.String(8)
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return f"{value:08d}"

    def process_result_value(self, value, dialect):
        return int(value)


@dataclasses.dataclass
class Position:
    x: int
    y: int


class Leg(Base):
    __tablename__ = "legs"
    id = orm.mapped_column(sa.ForeignKey("tours.id"), primary_key=True)
    stops = orm.mapped_column(sa.JSON, default=list)


class Tour(Base, Versioned, Saga, name="state.tour"):
    __tablename__ = "tours"
    id = orm.mapped_column(sa.String(10), primary_key=True)
    by_name = orm.mapped_column(MutableDict.as_mutable(sa.JSON()), default={"a": []})
    nested = orm.mapped_column(MutableList.as_mutable(sa.JSON()), default=[[]], deferred=True)
    flags = orm.mapped_column(sa.JSON, default=[1])
    pickled = orm.mapped_column(sa.PickleType, default=types.SimpleNamespace(count=0))
    tally = orm.mapped_column(TallyType, default=Tally())
    position: orm.Mapped[Position] = orm.composite(orm.mapped_column("x"), orm.mapped_column("y"))
    legs = orm.relationship(Leg)
    stops = association_proxy("legs", "stops")

    @starts_with(lambda event: event.key)
    def begun(self, event: Begun) -> None:
        self.position = Position(0, 0)
        self.legs.append(Leg())

    @handles(lambda event: event.key)
    def moved(self, event: Moved) -> None:
        getattr(self, event.label)()

    def read(self):
        return {
            "by_name": self.by_name,
            "nested": self.nested,
            "flags": repr(self.flags),
            "pickled": self.pickled.count,
            "tally": self.tally.count,
            "position": self.position,
            "stops": list(self.stops),
        }

    def change_in_place(self):
        self.legs[0].stops.append(1)
        self.nested[0].append(1)
        self.by_name["a"].append(1)
        self.flags[0] = True
        self.pickled.count += 1
        self.tally.count += 1
        self.position.x += 1
        self.y = 2

    def change_after_expiry(self):
        orm.object_session(self).expire(self)
        self.change_in_place()

    def change_before_a_flush(self):
        self.position.x += 1
        self.tally.count += 1
        self.flags = [2]
        orm.object_session(self).flush()
        self.flags[0] = 1

    def assign_an_equal_value(self):
        self.flags = [True]

    def make_the_tally_unpicklable(self):
        self.tally.count += 1
        self.tally.callback = lambda: None

    def set_an_unmapped_attribute(self):
        self.legs[0].visited = True

    def change_a_composite_and_its_column(self):
        self.position = Position(5, 5)
        self.position.x += 1
        self.x += 10


class Forgetful(Base, Versioned, Saga, name="state.forgetful"):
    __tablename__ = "forgetful"
    id = orm.mapped_column(sa.String(10), primary_key=True)
    annotated: int = 0
    collected = []  # noqa: RUF012
    constant: ClassVar[int] = 3
    LIMIT: int = 3

    @functools.cached_property
    def derived(self): ...

    @starts_with(lambda event: event.key)
    def begun(self, event: Begun) -> None:
        self.assigned = self.derived


@pytest.fixture
def tables(database):
    Base.metadata.create_all(database)
    yield
    Base.metadata.drop_all(database)


@pytest.fixture
def run(new_engine, database, tables):
    """Return a function that starts a tour, calls methods in events, and returns the stored one."""
    app = a_saga_app(new_engine(), sagas=[])
    app.saga(Tour, retry=Retry(attempts=1))

    def call(*methods):
        send(app, Begun, "")
        for method in methods:
            send(app, Moved, method)
        with app:
            idle(app)
        assert not rows(database, "SELECT last_error FROM durable_delivery WHERE status <> 'DONE'")
        return session.get_one(Tour, "k")

    with orm.Session(database) as session:
        yield call


@on_every_database
@pytest.mark.parametrize(
    "method", ["change_in_place", pytest.param("change_after_expiry", marks=pytest.mark.slow)]
)
def test_changes_in_place_are_stored(run, method, caplog):
    assert run(method).read() == {
        "by_name": {"a": [1]},
        "nested": [[1]],
        "flags": "[True]",
        "pickled": 1,
        "tally": 1,
        "position": Position(1, 2),
        "stops": [[1]],
    }
    assert "Tour." not in caplog.text


def test_values_that_are_only_read_are_not_written(run):
    assert run("read").version == 1


def test_a_flush_in_the_method_loses_no_change(run):
    tour = run("change_before_a_flush")
    assert (tour.position.x, tour.tally.count, tour.flags) == (1, 1, [1])


def test_values_that_equality_or_pickle_cannot_compare_are_stored(run):
    tour = run("assign_an_equal_value", "make_the_tally_unpicklable")
    assert tour.flags[0] is True
    assert tour.tally.count == 1


@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("set_an_unmapped_attribute", "Leg.visited is not mapped"),
        ("change_a_composite_and_its_column", "Tour.position and its column x were changed"),
    ],
)
def test_a_change_that_cannot_be_stored_fails_its_event(
    new_engine, database, tables, method, message
):
    app = a_saga_app(new_engine(), sagas=[])
    app.saga(Tour, retry=Retry(attempts=1))
    send(app, Begun, "")
    send(app, Moved, method)
    with app:
        idle(app)

    ((error,),) = rows(database, "SELECT last_error FROM durable_delivery WHERE status <> 'DONE'")
    assert message in error


def test_unmapped_fields_are_reported_at_the_start_and_by_the_checks(new_engine, caplog):
    with a_saga_app(new_engine(), sagas=[Forgetful, Tour]) as app:
        findings = [finding for result in app.run_checks() for finding in result.findings]

    for messages in (caplog.messages, [finding.problem for finding in findings]):
        names = [message.split()[0] for message in messages if "is not mapped" in message]
        assert names == ["Forgetful.annotated", "Forgetful.assigned", "Forgetful.collected"]


@on_every_database
def test_exactly_the_columns_that_round_an_amount_are_rejected(new_engine):
    amount = Decimal("12345.67")
    columns = ["decimal", "double", "exact", "scaled", "single", "variant"]

    class Amounts(orm.declarative_base(), Versioned, Saga, name="state.amounts"):
        __tablename__ = "amounts"
        id = orm.mapped_column(sa.String(36), primary_key=True)
        decimal: orm.Mapped[Decimal]
        double = orm.mapped_column(sa.Double)
        exact = orm.mapped_column(ExactDecimalType(12, 2))
        scaled = orm.mapped_column(sa.Numeric(12, 2))
        single = orm.mapped_column(sa.Float)
        variant = orm.mapped_column(sa.Float().with_variant(sa.Double(), "mysql", "mariadb"))

        @starts_with(lambda event: event.aggregate_id)
        def begun(self, event: Begun) -> None:
            for name in columns:
                setattr(self, name, amount)

    app = a_saga_app(new_engine(), sagas=[])
    app.saga(Amounts)
    Amounts.metadata.create_all(app.engine)
    findings = [finding for result in app.run_checks() for finding in result.findings]
    errors = ()
    try:
        app.start()
    except ConfigurationError as error:
        errors = error.problems
    app.shutdown()
    with app.engine.begin() as connection:
        connection.execute(sa.insert(Amounts).values(id="k", **dict.fromkeys(columns, amount)))
        stored = connection.execute(sa.select(Amounts.__table__)).mappings().one()

    rounded = [name for name in columns if Decimal(str(stored[name])) != amount]
    for messages in (errors, [finding.problem for finding in findings]):
        text = " ".join(messages)
        assert [name for name in columns if f"amounts.{name} " in text] == rounded


@pytest.mark.parametrize(("id_type", "key"), [(HexUuid, uuid.UUID(int=7)), (PaddedNumber, 7)])
def test_timeouts_and_text_keys_find_a_saga_with_a_custom_id_type(new_engine, id_type, key):
    seen = []

    class Keyed(orm.declarative_base(), Versioned, Saga, name="state.keyed"):
        __tablename__ = id_type.__name__
        id = orm.mapped_column(id_type, primary_key=True)

        @starts_with(lambda _: key)
        def begun(self, event: Begun) -> None:
            timeout = TimedOut(aggregate_id=self.id, key=None, label="")
            self.schedule_event(timeout, name="limit", after=dt.timedelta(0))

        @handles(lambda event: event.key)
        def follow(self, event: Moved | TimedOut) -> None:
            seen.append(self.id)

    app = a_saga_app(new_engine(), sagas=[])
    app.saga(Keyed, retry=Retry(attempts=1))
    Keyed.metadata.create_all(app.engine)
    send(app, Begun, "")
    send(app, Moved, "", key=str(key))
    with app:
        idle(app)

    assert seen == [key, key]
