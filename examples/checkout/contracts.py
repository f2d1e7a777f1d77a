"""The events that pass between the services. Each ``aggregate_id`` is the id of the order."""

from decimal import Decimal

from pragmatic_ddd import DomainEvent


class ContractEvent(DomainEvent):
    """Any event that passes between the services."""


class PaymentRequested(ContractEvent, name="shop.checkout.payment-requested"):
    """A checkout has started, and waits for this amount."""

    amount: Decimal
    currency: str


class ShipmentRequested(ContractEvent, name="shop.checkout.shipment-requested"):
    """The order was paid in time, and can be shipped."""

    address: str


class CheckoutSucceeded(ContractEvent, name="shop.checkout.succeeded"):
    """The order is paid and on its way."""

    tracking_code: str


class CheckoutFailed(ContractEvent, name="shop.checkout.failed"):
    """The order will not be shipped. Any payment must be refunded."""

    reason: str


class PaymentReceived(ContractEvent, name="shop.payment.received"):
    """The customer has paid the requested amount."""


class PaymentRefunded(ContractEvent, name="shop.payment.refunded"):
    """The payment of a failed checkout was returned."""

    amount: Decimal
    currency: str


class ShipmentDispatched(ContractEvent, name="shop.shipment.dispatched"):
    """The carrier has accepted the parcel."""

    tracking_code: str


class ShipmentRejected(ContractEvent, name="shop.shipment.rejected"):
    """The carrier cannot deliver the parcel."""

    reason: str
