"""The order: its state, its rules and its events."""

from decimal import Decimal
from typing import Self

import sqlalchemy as sa
from pragmatic_ddd import AggregateRoot, DomainError, DomainEvent, invariant, uuid7_text
from pragmatic_ddd_app import ExactDecimalType, Versioned
from sqlalchemy import orm

from shop.money import Money


class Base(orm.DeclarativeBase):
    pass


class OrderEvent(DomainEvent):
    """The base class of the order's events."""


class OrderPaid(OrderEvent, name="shop.order.paid"):
    total: Money


class Line(Base):
    __tablename__ = "order_lines"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    order_id: orm.Mapped[str] = orm.mapped_column(sa.ForeignKey("orders.id"), index=True)
    product: orm.Mapped[str] = orm.mapped_column(sa.String(40))
    price: orm.Mapped[Money] = orm.composite(
        orm.mapped_column("price_amount", ExactDecimalType(12, 2)),
        orm.mapped_column("price_currency", sa.String(3)),
    )


class Order(Base, Versioned, AggregateRoot, name="shop.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)
    status: orm.Mapped[str] = orm.mapped_column(sa.String(20))
    # "selectin" loads the lines with the order, so they are readable after the session has closed.
    lines: orm.Mapped[list[Line]] = orm.relationship(
        cascade="all, delete-orphan", order_by=Line.id, lazy="selectin"
    )

    @classmethod
    def create(cls) -> Self:
        return cls(id=uuid7_text(), status="unpaid")

    @property
    def total(self) -> Money:
        return sum((line.price for line in self.lines), Money(Decimal(0), "EUR"))

    def add_line(self, product: str, price: Money) -> None:
        self._check_unpaid()
        new_total = self.total + price
        if new_total.amount > 1000:
            raise DomainError(f"the total must be at most 1000 EUR, got {new_total}")
        self.lines.append(Line(product=product, price=price))

    def pay(self) -> None:
        self._check_unpaid()
        self.status = "paid"
        self.collect_event(OrderPaid(aggregate_id=self.id, total=self.total))

    def pack(self) -> None:
        self.status = "packed"

    @invariant("an order needs a line")
    def has_lines(self) -> bool:
        return len(self.lines) > 0

    def _check_unpaid(self) -> None:
        if self.status != "unpaid":
            raise DomainError(f"order {self.id} is already {self.status}")
