"""The events that pass between the services. Each ``aggregate_id`` is the id of the order."""

from decimal import Decimal

from pragmatic_ddd import DomainEvent


class PaymentRequested(DomainEvent, name="shop.checkout.payment-requested"):
    """A checkout has started, and waits for this amount."""

    amount: Decimal
    currency: str


class ShipmentRequested(DomainEvent, name="shop.checkout.shipment-requested"):
    """The order was paid in time, and can be shipped."""

    address: str


class CheckoutSucceeded(DomainEvent, name="shop.checkout.succeeded"):
    """The order is paid and on its way."""

    tracking_code: str


class CheckoutFailed(DomainEvent, name="shop.checkout.failed"):
    """The order will not be shipped. Any payment must be refunded."""

    reason: str


class PaymentReceived(DomainEvent, name="shop.payment.received"):
    """The customer has paid the requested amount."""


class PaymentRefunded(DomainEvent, name="shop.payment.refunded"):
    """The payment of a failed checkout was returned."""

    amount: Decimal
    currency: str


class ShipmentDispatched(DomainEvent, name="shop.shipment.dispatched"):
    """The carrier has accepted the parcel."""

    tracking_code: str


class ShipmentRejected(DomainEvent, name="shop.shipment.rejected"):
    """The carrier cannot deliver the parcel."""

    reason: str


EVENTS = (
    *(PaymentRequested, ShipmentRequested, CheckoutSucceeded, CheckoutFailed),
    *(PaymentReceived, PaymentRefunded, ShipmentDispatched, ShipmentRejected),
)
