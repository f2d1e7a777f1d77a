"""A service that leaves a file open. It defines its classes, which refer to this module."""

import gc
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_app import Application, Router, Versioned

router = Router()
open_files = []


class Base(orm.DeclarativeBase):
    pass


class Paid(DomainEvent, name="open-file.paid"):
    pass


class Line(Base):
    __tablename__ = "lines"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    order_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("orders.id"))


class Order(Base, Versioned, AggregateRoot, name="open-file.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    lines: orm.Mapped[list[Line]] = orm.relationship(cascade="all, delete-orphan")

    def pay(self):
        self.collect_event(Paid(aggregate_id=self.id))


@router.subscriber("export")
def export(event: Paid) -> None:
    open_files[0].write(f"order {event.aggregate_id}")


def export_an_order():
    gc.unfreeze()  # tests/startup has frozen objects, which the exit would not collect
    open_files.append(Path("export.csv").open("w"))  # noqa: SIM115  # only the exit flushes it
    engine = sa.create_engine("sqlite:///shop.db")
    app = Application.service("shop", engine, metadata=Base.metadata, routers=[router])
    Base.metadata.create_all(engine)
    with app:
        with app.session() as session, session.begin():
            order = Order(id=7, lines=[Line()])
            order.pay()
            session.add(order)
        assert app.wait_until_idle()
