"""The events that pass between the services. Each ``aggregate_id`` is the id of the order."""

from decimal import Decimal

from pragmatic_ddd import DomainEvent


class PaymentRequested(DomainEvent, name="shop.checkout.payment-requested"):
    amount: Decimal
    currency: str


class ShipmentRequested(DomainEvent, name="shop.checkout.shipment-requested"):
    address: str


class CheckoutSucceeded(DomainEvent, name="shop.checkout.succeeded"):
    tracking_code: str


class CheckoutFailed(DomainEvent, name="shop.checkout.failed"):
    reason: str


class PaymentReceived(DomainEvent, name="shop.payment.received"):
    pass


class PaymentRefunded(DomainEvent, name="shop.payment.refunded"):
    amount: Decimal
    currency: str


class ShipmentDispatched(DomainEvent, name="shop.shipment.dispatched"):
    tracking_code: str


class ShipmentRejected(DomainEvent, name="shop.shipment.rejected"):
    reason: str


EVENTS = (
    *(PaymentRequested, ShipmentRequested, CheckoutSucceeded, CheckoutFailed),
    *(PaymentReceived, PaymentRefunded, ShipmentDispatched, ShipmentRejected),
)
