"""The checkout saga: collect the payment in time, then ship.

Each method's changes, events and timers commit together, exactly once.
"""

from examples.checkout.contracts import (
    CheckoutFailed,
    CheckoutSucceeded,
    PaymentReceived,
    PaymentRequested,
    ShipmentDispatched,
    ShipmentRejected,
    ShipmentRequested,
)
from examples.checkout.orders.domain.order_events import OrderSubmitted
from pragmatic_ddd import DomainEvent, Saga, handles, starts_with


class PaymentOverdue(DomainEvent, name="shop.checkout.payment-overdue"):
    """A timeout. Only the instance that scheduled it receives it."""


def order_id(event: DomainEvent) -> str:
    return event.aggregate_id


class Checkout(Saga, name="shop.checkout"):
    id: str
    address: str = ""
    is_paid: bool = False

    @starts_with(order_id)
    def submitted(self, event: OrderSubmitted) -> None:
        self.address = event.address
        amount = event.total.amount
        currency = event.total.currency
        self.collect_event(PaymentRequested(aggregate_id=self.id, amount=amount, currency=currency))
        overdue = PaymentOverdue(aggregate_id=self.id)
        self.schedule_event(overdue, name="payment", after=event.pay_within)

    @handles(order_id)
    def paid(self, _: PaymentReceived) -> None:
        self.is_paid = True
        self.cancel_scheduled_event("payment")  # also drops a timeout that has just fired
        self.collect_event(ShipmentRequested(aggregate_id=self.id, address=self.address))

    @handles(order_id)
    def dispatched(self, event: ShipmentDispatched) -> None:
        code = event.tracking_code
        self.collect_event(CheckoutSucceeded(aggregate_id=self.id, tracking_code=code))
        self.complete()

    @handles(order_id)
    def overdue(self, _: PaymentOverdue) -> None:
        self._fail("the payment is overdue")

    @handles(order_id)
    def rejected(self, event: ShipmentRejected) -> None:
        self._fail(event.reason)

    def _fail(self, reason: str) -> None:
        # A payment may still be in flight, and a completed saga ignores it. So the payment service
        # decides on the refund, not `is_paid`.
        self.collect_event(CheckoutFailed(aggregate_id=self.id, reason=reason))
        self.complete()
