"""The order model and its rules, independent of any database or broker."""

from examples.checkout.orders.domain.checkout import Checkout, PaymentOverdue
from examples.checkout.orders.domain.money import CurrencyMismatchError, Money
from examples.checkout.orders.domain.order import Order
from examples.checkout.orders.domain.order_events import (
    OrderCancelled,
    OrderedItem,
    OrderEvent,
    OrderLineAdded,
    OrderPlaced,
    OrderShipped,
    OrderSubmitted,
)
from examples.checkout.orders.domain.order_line import OrderLine
from examples.checkout.orders.domain.order_repository import IOrderRepository
from examples.checkout.orders.domain.order_status import OrderStatus, OrderStatusError

__all__ = [
    "Checkout",
    "CurrencyMismatchError",
    "IOrderRepository",
    "Money",
    "Order",
    "OrderCancelled",
    "OrderEvent",
    "OrderLine",
    "OrderLineAdded",
    "OrderPlaced",
    "OrderShipped",
    "OrderStatus",
    "OrderStatusError",
    "OrderSubmitted",
    "OrderedItem",
    "PaymentOverdue",
]
