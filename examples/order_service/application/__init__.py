"""The application layer: commands, the service that executes them, and a read model."""

from examples.order_service.application.commands import (
    AddLine,
    CancelOrder,
    CloseAccount,
    PayOrder,
    PlaceOrder,
    ShipOrder,
)
from examples.order_service.application.order_list import OrderSummary, summary_of
from examples.order_service.application.order_service import OrderService

__all__ = [
    "AddLine",
    "CancelOrder",
    "CloseAccount",
    "OrderService",
    "OrderSummary",
    "PayOrder",
    "PlaceOrder",
    "ShipOrder",
    "summary_of",
]
