"""Place and pay an order, and deliver its events to a subscriber. Needs no server.

In a clone, run pip install ".[app]", then run this file with python.
"""

import tempfile
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainError, DomainEvent, IUnitOfWork, invariant
from pragmatic_ddd_app import Application, Router, Versioned


class OrderPlaced(DomainEvent, name="shop.order.placed"):
    total_cents: int


class OrderPaid(DomainEvent, name="shop.order.paid"):
    total_cents: int


class Base(orm.DeclarativeBase):
    pass


class Order(Base, Versioned, AggregateRoot, name="shop.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)
    total_cents: orm.Mapped[int]
    paid: orm.Mapped[bool]

    @classmethod
    def place(cls, order_id: str, total_cents: int) -> Order:
        order = cls(id=order_id, total_cents=total_cents, paid=False)
        order.collect_event(OrderPlaced(aggregate_id=order_id, total_cents=total_cents))
        return order

    def pay(self) -> None:
        if self.paid:
            raise DomainError(f"order {self.id} is already paid")
        self.paid = True
        self.collect_event(OrderPaid(aggregate_id=self.id, total_cents=self.total_cents))

    @invariant("the total must be positive, not {total_cents}")
    def has_positive_total(self) -> bool:
        return self.total_cents > 0


def place_order(order_id: str, total_cents: int, work: IUnitOfWork) -> None:
    work.add(Order.place(order_id, total_cents))


def pay_order(order_id: str, work: IUnitOfWork) -> None:
    work.get(Order, order_id).pay()


router = Router()


@router.subscriber("warehouse")
def pack(event: OrderPaid) -> None:
    print("warehouse:", event)


def main(folder: Path) -> None:
    engine = sa.create_engine(f"sqlite:///{folder / 'shop.db'}")
    app = Application.service(
        "shop",
        engine,
        metadata=Base.metadata,
        routers=[router],
        events=[OrderPlaced],  # the events that no subscriber names
    )
    Base.metadata.create_all(engine)  # the orders and the library's tables

    with app:
        # Each command stores the order and its event in one transaction.
        app.execute(place_order, "order-1", 42_00)
        app.execute(pay_order, "order-1")
        # Events are published in the background. Wait only to print their final status.
        app.wait_until_idle()

    outbox = app.store.table
    with engine.connect() as connection:
        for row in connection.execute(sa.select(outbox).order_by(outbox.c.id)):
            print(f"{row.event_type:20} {row.status}")
    engine.dispose()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
