"""Order events. Their names and fields are a contract between the service's processes."""

import datetime as dt

import attrs

from examples.checkout.orders.domain.money import Money
from pragmatic_ddd import DomainEvent


@attrs.frozen
class OrderedItem:
    """An immutable copy of an order line, for use in events and commands."""

    sku: str
    quantity: int
    unit_price: Money


class OrderEvent(DomainEvent):
    """Any change to an order."""


class OrderPlaced(OrderEvent, name="shop.order.placed"):
    customer_id: str
    items: tuple[OrderedItem, ...]
    total: Money


class OrderLineAdded(OrderEvent, name="shop.order.line-added"):
    item: OrderedItem
    total: Money


class OrderSubmitted(OrderEvent, name="shop.order.submitted"):
    total: Money
    address: str
    pay_within: dt.timedelta


class OrderShipped(OrderEvent, name="shop.order.shipped"):
    tracking_code: str


class OrderCancelled(OrderEvent, name="shop.order.cancelled"):
    reason: str
