"""The programs of ``test_lossy_columns.py``, which import only their models."""

import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import AggregateRoot, Versioned

LOCAL = dt.datetime(2030, 1, 10, 22, tzinfo=dt.timezone(dt.timedelta(hours=8)))


def store_local_times():
    class Base(orm.DeclarativeBase):
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        at: orm.Mapped[dt.datetime | None]

    class Order(Base, Versioned, AggregateRoot):
        __tablename__ = "orders"
        lines = orm.relationship("Line")

    class Line(Base):
        __tablename__ = "lines"
        order_id = orm.mapped_column(sa.ForeignKey("orders.id"))

    class Visit(Base):  # outside any aggregate
        __tablename__ = "visits"

    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        for order in (Order(at=LOCAL), Order(lines=[Line(at=LOCAL)])):
            session.add(order)
            with pytest.raises(ValueError, match="does not store a time zone"):
                session.commit()
            session.rollback()
        session.add(Visit(at=LOCAL))
        session.commit()
