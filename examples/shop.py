"""The domain model that the guides of the manual import: an order, its events and its commands."""

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainError, DomainEvent, IUnitOfWork, invariant
from pragmatic_ddd_app import Versioned


class OrderPaid(DomainEvent, name="shop.order.paid"):
    """The customer has paid for an order."""

    product: str


class OrderCancelled(DomainEvent, name="shop.order.cancelled"):
    """An order will not be shipped."""

    reason: str


class Base(orm.DeclarativeBase):
    """The base class of the shop's tables."""


class Order(Base, Versioned, AggregateRoot, name="shop.order"):
    """An order for one product. Its status is ``unpaid``, ``paid`` or ``cancelled``."""

    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)
    product: orm.Mapped[str] = orm.mapped_column(sa.String(40))
    status: orm.Mapped[str] = orm.mapped_column(sa.String(20))

    def pay(self) -> None:
        """Accept the payment of an unpaid order."""
        if self.status != "unpaid":
            raise DomainError(f"order {self.id} is already {self.status}")
        self.status = "paid"
        self.collect_event(OrderPaid(aggregate_id=self.id, product=self.product))

    def cancel(self, reason: str) -> None:
        """Cancel the order, whether it is paid or not."""
        if self.status == "cancelled":
            raise DomainError(f"order {self.id} is already cancelled")
        self.status = "cancelled"
        self.collect_event(OrderCancelled(aggregate_id=self.id, reason=reason))

    @invariant("order {id} needs a product")
    def has_product(self) -> bool:
        """Every order names a product."""
        return self.product != ""


def place_order(order_id: str, product: str, work: IUnitOfWork) -> None:
    """Store an unpaid order. This raises no event."""
    work.add(Order(id=order_id, product=product, status="unpaid"))


def pay_order(order_id: str, work: IUnitOfWork) -> None:
    """Pay for an order, which raises ``OrderPaid``."""
    work.get(Order, order_id).pay()


def cancel_order(order_id: str, reason: str, work: IUnitOfWork) -> None:
    """Cancel an order, which raises ``OrderCancelled``."""
    work.get(Order, order_id).cancel(reason)
