"""A column must not round a number by default, or drop the zone of a time."""

import datetime as dt
import re
import zoneinfo
from decimal import Decimal

import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm
from sqlalchemy.dialects import mysql

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import AggregateRoot, Application, UtcInstantType, Versioned
from tests.support.durable.service import on_every_database, on_postgresql
from tests.support.script import run_program

SHANGHAI = zoneinfo.ZoneInfo("Asia/Shanghai")
LONDON = zoneinfo.ZoneInfo("Europe/London")
WINTER = dt.datetime(2030, 1, 10, 22)  # noqa: DTZ001  # each test adds its zone
LOCAL = WINTER.replace(tzinfo=SHANGHAI)


class Amount(sa.TypeDecorator):
    impl = sa.Numeric
    cache_ok = True


class Moment(sa.TypeDecorator):
    impl = sa.DateTime
    cache_ok = True


class ConvertedMoment(sa.TypeDecorator):
    impl = sa.DateTime
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value.astimezone(dt.UTC).replace(tzinfo=None)


@pytest.fixture
def base(database):
    class Base(orm.DeclarativeBase):
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    yield Base
    Base.metadata.drop_all(database, own_tables(Base))
    Base.registry.dispose()


def own_tables(base):
    return [mapper.local_table for mapper in base.registry.mappers]


def service(base, engine):
    base.metadata.create_all(engine, own_tables(base))
    return Application.service("shop", engine, metadata=base.metadata, roles=[])


def review_with(base, column):
    members = {"__tablename__": "lossy_reviews", "at": column, "stars": sa.Column(sa.Integer)}
    return type("Review", (base, Versioned, AggregateRoot), members)


def store(app, instance):
    with app.session() as session, session.begin():
        session.add(instance)


def stored_times(app):
    with app.engine.connect() as connection:
        return connection.scalars(
            sa.select(sa.column("at", sa.DateTime)).select_from(sa.table("lossy_reviews"))
        ).all()


@pytest.mark.parametrize(
    ("column_type", "zone"),
    [
        (sa.DateTime, SHANGHAI),
        (sa.DateTime, LONDON),  # although it equals UTC in winter
        (sa.DateTime(timezone=True), dt.timezone(dt.timedelta(hours=-3))),
        (Moment, SHANGHAI),
    ],
)
def test_a_local_time_is_rejected(base, new_engine, column_type, zone):
    review = review_with(base, sa.Column(column_type))
    app = service(base, new_engine())

    with pytest.raises(ValueError, match=r"lossy_reviews\.at does not store a time zone"):
        store(app, review(id=1, at=WINTER.replace(tzinfo=zone)))

    assert stored_times(app) == []


@pytest.mark.parametrize(
    ("column_type", "value"),
    [
        (sa.DateTime, WINTER),
        (sa.DateTime, WINTER.replace(tzinfo=dt.UTC)),
        (sa.DateTime, WINTER.replace(tzinfo=zoneinfo.ZoneInfo("UTC"))),
        (UtcInstantType, WINTER.replace(tzinfo=dt.UTC).astimezone(SHANGHAI)),
        (ConvertedMoment, WINTER.replace(tzinfo=dt.UTC).astimezone(SHANGHAI)),
    ],
)
def test_a_time_that_keeps_its_meaning_is_stored(base, new_engine, column_type, value):
    review = review_with(base, sa.Column(column_type))
    app = service(base, new_engine())
    store(app, review(id=1, at=value))

    assert stored_times(app) == [WINTER]


@on_every_database
def test_one_instant_in_two_zones_is_stored_alike_or_rejected(base, new_engine):
    review = review_with(base, sa.Column(sa.DateTime))
    app = service(base, new_engine())
    store(app, review(id=1, at=LOCAL.astimezone(dt.UTC)))

    if app.engine.dialect.name == "postgresql":
        store(app, review(id=2, at=LOCAL))
    else:
        with pytest.raises(ValueError, match="UtcInstantType"):
            store(app, review(id=2, at=LOCAL))

    assert len(set(stored_times(app))) == 1


def in_zone(zone):
    return {"connect_args": {"options": f"-c timezone={zone.key}"}}


@on_postgresql
@pytest.mark.parametrize("zone", [SHANGHAI, LONDON])
def test_a_utc_time_that_the_connection_would_shift_is_rejected(base, new_engine, zone):
    review = review_with(base, sa.Column(sa.DateTime))
    app = service(base, new_engine(**in_zone(zone)))
    store(app, review(id=1, at=WINTER))

    for _ in range(2):
        with pytest.raises(ValueError, match="connection's time zone is not UTC"):
            store(app, review(id=2, at=WINTER.replace(tzinfo=dt.UTC)))

    assert stored_times(app) == [WINTER]


@on_postgresql
def test_a_column_that_has_a_zone_only_in_the_database_takes_a_utc_time(base, new_engine):
    review = review_with(base, sa.Column(sa.DateTime))
    app = service(base, new_engine(**in_zone(SHANGHAI)))
    with app.engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE lossy_reviews ALTER at TYPE timestamptz")
    store(app, review(id=1, at=WINTER.replace(tzinfo=dt.UTC)))

    assert stored_times(app) == [WINTER.replace(tzinfo=dt.UTC)]


@pytest.mark.extended
def test_a_script_without_an_application_is_checked_too():
    program = "tests.adapters.sqlalchemy.session.structure.programs.scripts:store_local_times"

    result = run_program(program)

    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("option", ["default", "onupdate"])
def test_a_local_time_from_a_column_default_is_rejected(base, new_engine, option):
    review = review_with(base, sa.Column(sa.DateTime, **{option: lambda: LOCAL}))
    app = service(base, new_engine())

    def write_and_rate(session: orm.Session) -> None:
        session.add(written := review(id=1))
        session.flush()
        written.stars = 5

    with pytest.raises(ValueError, match="does not store a time zone"):
        app.execute(write_and_rate)

    assert stored_times(app) == []


def test_only_a_time_that_is_being_written_counts(base, new_engine):
    review = review_with(base, sa.Column(sa.DateTime))
    app = service(base, new_engine())
    store(app, review(id=1, at=WINTER))

    with app.session() as session:
        loaded = session.get_one(review, 1)
        orm.attributes.set_committed_value(loaded, "at", LOCAL)  # as a load listener would
        loaded.stars = 5
        session.flush()
        loaded.at = LOCAL + dt.timedelta(hours=1)
        with pytest.raises(ValueError, match="does not store a time zone"):
            session.flush()


def rounded_in(problems):
    return sorted(re.findall(r"(\S+) is declared as", " ".join(problems)))


@on_every_database
def test_the_start_rejects_the_columns_that_its_database_rounds(base, new_engine):
    class Model(sqlmodel.SQLModel, registry=base.registry):
        pass

    class Line(base):
        __tablename__ = "lossy_lines"
        order_id = orm.mapped_column(sa.ForeignKey("lossy_orders.id"))
        price: orm.Mapped[Decimal]

    class Rate(base):  # outside any aggregate
        __tablename__ = "lossy_rates"
        factor: orm.Mapped[Decimal]

    class Order(base, Versioned, AggregateRoot):
        __tablename__ = "lossy_orders"
        lines = orm.relationship(Line, cascade="all, delete-orphan")
        custom = orm.mapped_column(Amount)
        single = orm.mapped_column(sa.Float)
        ten_bits = orm.mapped_column(sa.Float(10))
        deliberate = orm.mapped_column(sa.Float(24))
        unsigned = orm.mapped_column(
            sa.Integer().with_variant(mysql.DECIMAL(unsigned=True), "mysql")
        )
        whole = orm.mapped_column(sa.Numeric(10, 0))
        variant = orm.mapped_column(sa.Numeric().with_variant(sa.Numeric(12, 2), "mysql"))
        computed = orm.mapped_column(sa.Numeric, sa.Computed("whole * 2", persisted=True))

    class Invoice(Model, Versioned, AggregateRoot, table=True):
        __tablename__ = "lossy_invoices"
        id: int = sqlmodel.Field(primary_key=True)
        total: Decimal

    app = service(base, new_engine())
    errors = rounded_in(found.problem for found in app.diagnose() if found.severity == "error")

    if app.engine.dialect.name != "mysql":
        with app:
            assert errors == []
        return
    assert errors == [
        "lossy_invoices.total",
        "lossy_lines.price",
        "lossy_orders.custom",
        "lossy_orders.single",
        "lossy_orders.ten_bits",
        "lossy_orders.unsigned",
    ]
    with pytest.raises(ConfigurationError) as raised:
        app.start()
    assert rounded_in(raised.value.problems) == errors
    with pytest.raises(TypeError, match=r"lossy_invoices\.total is declared as NUMERIC"):
        store(app, Invoice(id=1, total=Decimal("12.50")))
    with app.session() as session:
        assert session.get(Invoice, 1) is None
