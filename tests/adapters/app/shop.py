"""A small service for the tests of ``Application``."""

import contextlib
import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_app import Application, Retry
from pragmatic_ddd_sqlalchemy import Versioned
from tests.support.databases import own_database

FAST_RETRIES = {"outbox.backoff-base": "10ms", "outbox.poll-interval": "50ms"}
QUICK_RETRY = Retry(first_delay=dt.timedelta(milliseconds=1))
ASYNC_DRIVERS = [
    "sqlite+aiosqlite",
    pytest.param("postgresql+asyncpg", marks=pytest.mark.service("postgresql")),
    pytest.param("postgresql+psycopg_async", marks=pytest.mark.service("postgresql")),
    pytest.param("mysql+asyncmy", marks=pytest.mark.service("mariadb")),
    pytest.param("mysql+aiomysql", marks=pytest.mark.service("mariadb")),
]


class OrderEvent(DomainEvent):
    pass


class Paid(OrderEvent, name="app.order.paid"):
    cents: int
    note: str = ""


class Shipped(OrderEvent, name="app.order.shipped"):
    pass


class Base(orm.DeclarativeBase):
    pass


class Order(Base, Versioned, AggregateRoot, name="app.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
    cents: orm.Mapped[int] = orm.mapped_column(default=0)

    def pay(self, cents, note=""):
        self.cents = cents
        self.collect_event(Paid(aggregate_id=self.id, cents=cents, note=note))
        return self

    def ship(self):
        self.collect_event(Shipped(aggregate_id=self.id))
        return self


class Parcel(Base):
    __tablename__ = "parcels"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    order_id: orm.Mapped[int]
    cents: orm.Mapped[int]


_ARGUMENTS = {"metadata": Base.metadata, "events": [Paid, Shipped], "settings": FAST_RETRIES}


def an_app(engine, **arguments):
    return Application.service("shop", engine, **(_ARGUMENTS | arguments))


@contextlib.contextmanager
def database(driver, folder):
    """Yield a sync engine for a new database of the driver's kind, with all tables."""
    backend = driver.partition("+")[0].replace("mysql", "mariadb")
    with own_database(backend, folder) as url:
        engine = sa.create_engine(url)
        an_app(sa.create_engine("sqlite://"), detect_gaps=[Order])  # adds the tables
        Base.metadata.create_all(engine)
        try:
            yield engine
        finally:
            engine.dispose()


def column(engine, statement):
    with engine.connect() as connection:
        return connection.exec_driver_sql(statement).scalars().all()
