"""The program of ``test_plain_sqlalchemy.py``, which uses the core without the adapter."""

import sys

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

from pragmatic_ddd.application.outbox import EventEncoding, OutboxUnitOfWork
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import DomainError
from pragmatic_ddd_local import (
    InMemoryOutboxStore,
    InMemoryRepository,
    InMemoryTransactionOperations,
)
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer


class Base(DeclarativeBase):
    pass


class Order(Base, AggregateRoot, name="shop.order"):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    version: Mapped[int] = mapped_column(default=1)
    note: Mapped[str | None]
    lines: Mapped[list["Line"]] = relationship(back_populates="order", cascade="all, delete-orphan")


class Line(Base):
    __tablename__ = "lines"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int] = mapped_column(sa.ForeignKey(Order.id))
    order: Mapped[Order] = relationship(back_populates="lines")


def change_and_refuse(order):
    order.note = "refused"
    order.lines.pop()
    raise DomainError("refused")


def undo_a_refused_change():
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    transactions = InMemoryTransactionOperations()
    work = OutboxUnitOfWork(
        transactions=transactions,
        store=InMemoryOutboxStore(transactions=transactions),
        encoding=EventEncoding(serializer=OrjsonEventSerializer(EventTypeRegistry())),
        repositories={Order: InMemoryRepository(Order, transactions)},
    )
    with Session(engine) as session:
        order = Order(id=1, note="kept", lines=[Line(id=1)])
        session.add(order)
        session.commit()
        session.refresh(order, ["id", "version", "lines"])  # the note stays expired

        work.register(order, logic=change_and_refuse)
        try:
            work.commit()
        except DomainError:
            session.commit()

        print(order.note, [line.id for line in order.lines])
    print(order == Order(id=1), "pragmatic_ddd_sqlalchemy" in sys.modules)
