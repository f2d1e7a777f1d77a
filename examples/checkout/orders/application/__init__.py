"""The application layer: commands, the service that executes them, and a read model."""

from examples.checkout.orders.application.commands import (
    AddLine,
    CancelOrder,
    CloseAccount,
    PlaceOrder,
    SubmitOrder,
)
from examples.checkout.orders.application.order_list import OrderSummary, summary_of
from examples.checkout.orders.application.order_service import OrderService

__all__ = [
    "AddLine",
    "CancelOrder",
    "CloseAccount",
    "OrderService",
    "OrderSummary",
    "PlaceOrder",
    "SubmitOrder",
    "summary_of",
]
