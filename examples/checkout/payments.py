"""The payment service. It refunds a failed checkout, whether the money came before or after.

OPEN ──────receive──▶ RECEIVED
  │ cancel               │ cancel
CANCELLED ─receive──▶ REFUNDED
"""

import enum
from decimal import Decimal
from typing import Literal

import sqlalchemy as sa
from sqlalchemy.orm import Mapped, mapped_column

from examples.checkout.contracts import (
    CheckoutFailed,
    PaymentReceived,
    PaymentRefunded,
    PaymentRequested,
)
from examples.checkout.database import Base
from pragmatic_ddd_app import AggregateRoot, AsyncUnitOfWork, Router, Versioned
from pragmatic_ddd_sqlalchemy import EnumValueType


class PaymentStatus(enum.StrEnum):
    OPEN = "open"
    RECEIVED = "received"
    CANCELLED = "cancelled"
    REFUNDED = "refunded"


class Payment(Base, Versioned, AggregateRoot, name="shop.payment"):
    """If ``receive`` and ``cancel`` run concurrently, the version makes one of them retry."""

    __tablename__ = "shop_payment"
    id: Mapped[str] = mapped_column(sa.String(40), primary_key=True)
    amount: Mapped[Decimal] = mapped_column(sa.Numeric(14, 2))
    currency: Mapped[str] = mapped_column(sa.String(3))
    status: Mapped[PaymentStatus] = mapped_column(
        EnumValueType(PaymentStatus), default=PaymentStatus.OPEN
    )

    def receive(self) -> None:
        """Record that the customer has paid. A repeated call changes nothing."""
        if self.status is PaymentStatus.OPEN:
            self.status = PaymentStatus.RECEIVED
            self.collect_event(PaymentReceived(aggregate_id=self.id))
        elif self.status is PaymentStatus.CANCELLED:
            self._refund()

    def cancel(self) -> None:
        if self.status is PaymentStatus.OPEN:
            self.status = PaymentStatus.CANCELLED
        elif self.status is PaymentStatus.RECEIVED:
            self._refund()

    def _refund(self) -> None:
        # In a real shop, a subscriber to this event calls the payment provider.
        self.status = PaymentStatus.REFUNDED
        self.collect_event(
            PaymentRefunded(aggregate_id=self.id, amount=self.amount, currency=self.currency)
        )


async def record_payment(order_id: str, work: AsyncUnitOfWork) -> PaymentStatus:
    payment = await work.get(Payment, order_id)
    payment.receive()
    return payment.status


async def open_payment(event: PaymentRequested, work: AsyncUnitOfWork) -> None:
    work.add(Payment(id=event.aggregate_id, amount=event.amount, currency=event.currency))


async def cancel_payment(event: CheckoutFailed, work: AsyncUnitOfWork) -> None:
    payment = await work.get(Payment, event.aggregate_id)
    payment.cancel()


def create_router(topic: str, start: Literal["earliest"] | None) -> Router:
    """Subscribe to the orders service's events, which arrive on this topic."""
    router = Router()
    # Both handlers have one name, so that a checkout's failure cannot overtake its request.
    router.subscriber("payments", topic=topic, start=start)(open_payment)
    router.subscriber("payments", topic=topic, start=start)(cancel_payment)
    return router
