"""The model that the examples on the API reference's first page take for granted."""

import enum
from decimal import Decimal

import attrs
from sqlalchemy import orm

from pragmatic_ddd import (
    AggregateRoot,
    DomainEvent,
    IUnitOfWork,
    Job,
    Saga,
    invariant,
    starts_with,
)
from pragmatic_ddd_app import Router, Versioned


class Base(orm.DeclarativeBase):
    pass


class Status(enum.Enum):
    PAID = "paid"


@attrs.frozen
class Money:
    amount: Decimal


@attrs.frozen
class OrderId:
    value: str


class OrderPaid(DomainEvent, name="shop.order.paid"):
    total: int


class PaymentOverdue(DomainEvent, name="shop.order.payment-overdue"): ...


class DayEnded(DomainEvent, name="shop.day.ended"): ...


class ParcelPacked(DomainEvent, name="shop.parcel.packed"):
    order_id: str


class PackOrder(Job, name="shop.pack-order"): ...


class SendReceipt(Job, name="shop.send-receipt"):
    order_id: int


class CleanUp(Job, name="shop.clean-up"):
    days: int


class Order(Base, Versioned, AggregateRoot, name="shop.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    total: orm.Mapped[int]
    is_paid: orm.Mapped[bool]

    def pay(self) -> None:
        self.is_paid = True
        self.collect_event(OrderPaid(aggregate_id=self.id, total=self.total))

    @invariant("an order may cost at most 1000")
    def within_limit(self) -> bool:
        return self.total <= 1000


class Sale(Base):
    __tablename__ = "sales"
    order_id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    total: orm.Mapped[int]


class Fulfillment(Base, Versioned, Saga, name="shop.fulfillment"):
    __tablename__ = "fulfillments"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    @starts_with(lambda event: event.aggregate_id)
    def paid(self, event: OrderPaid) -> None: ...


def pay_order(order_id: int, work: IUnitOfWork) -> None:
    work.get(Order, order_id).pay()


router = Router()


@router.subscriber("warehouse")
def pack(event: OrderPaid) -> None: ...


@router.subscriber("mail")
def send_receipt(job: SendReceipt) -> None: ...
