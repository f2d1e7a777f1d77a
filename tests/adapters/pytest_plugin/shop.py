"""A small service for the plugin's tests."""

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_sqlalchemy import Versioned


class Base(DeclarativeBase): ...


class OrderPaid(DomainEvent, name="tester.order.paid"):
    cents: int = 500


class ParcelPacked(DomainEvent, name="tester.parcel.packed"): ...


EVENTS = [OrderPaid, ParcelPacked]


class Order(Base, Versioned, AggregateRoot, name="tester.order"):
    __tablename__ = "orders"
    id: Mapped[str] = mapped_column(sa.String(40), primary_key=True)

    def pay(self, cents=500):
        self.collect_event(OrderPaid(aggregate_id=self.id, cents=cents))


class Parcel(Base, Versioned, AggregateRoot, name="tester.parcel"):
    __tablename__ = "parcels"
    id: Mapped[str] = mapped_column(sa.String(40), primary_key=True)


PARCELS = sa.select(Parcel.id).order_by(Parcel.id)


def a_paid_order(order_id="o-1"):
    order = Order(id=order_id)
    order.pay()
    return order


def a_packed_parcel(event):
    parcel = Parcel(id=event.aggregate_id)
    parcel.collect_event(ParcelPacked(aggregate_id=parcel.id))
    return parcel


def paid(order_id="o-1"):
    return OrderPaid(aggregate_id=order_id)


def packed(order_id="o-1"):
    return ParcelPacked(aggregate_id=order_id)
