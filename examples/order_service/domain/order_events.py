"""Order events. Their names and fields are a contract between the service's processes."""

import attrs

from examples.order_service.domain.money import Money
from pragmatic_ddd import DomainEvent


@attrs.frozen
class OrderedItem:
    """An immutable copy of an order line, for use in events and commands."""

    sku: str
    quantity: int
    unit_price: Money


class OrderPlaced(DomainEvent, name="shop.order.placed"):
    customer_id: str
    items: tuple[OrderedItem, ...]
    total: Money


class OrderLineAdded(DomainEvent, name="shop.order.line-added"):
    item: OrderedItem
    total: Money


class OrderPaid(DomainEvent, name="shop.order.paid"):
    total: Money
    payment_reference: str


class OrderShipped(DomainEvent, name="shop.order.shipped"):
    tracking_code: str


class OrderCancelled(DomainEvent, name="shop.order.cancelled"):
    reason: str
    refund: Money | None = None
