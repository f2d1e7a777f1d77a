"""The order: its state, its rules and its events."""

from typing import Self

import sqlalchemy as sa
from pragmatic_ddd_app import AggregateRoot, DomainError, DomainEvent, Versioned, invariant
from sqlalchemy import orm


class Base(orm.DeclarativeBase):
    pass


class OrderEvent(DomainEvent):
    """The base class of the order's events."""


class OrderPaid(OrderEvent, name="shop.order.paid"):
    product: str


class Order(Base, Versioned, AggregateRoot, name="shop.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)
    product: orm.Mapped[str] = orm.mapped_column(sa.String(40))
    status: orm.Mapped[str] = orm.mapped_column(sa.String(20))

    @classmethod
    def place(cls, order_id: str, product: str) -> Self:
        return cls(id=order_id, product=product, status="unpaid")

    def pay(self) -> None:
        if self.status != "unpaid":
            raise DomainError(f"order {self.id} is already {self.status}")
        self.status = "paid"
        self.collect_event(OrderPaid(aggregate_id=self.id, product=self.product))

    def pack(self) -> None:
        self.status = "packed"

    @invariant("order {id} needs a product")
    def has_product(self) -> bool:
        return self.product.strip() != ""
