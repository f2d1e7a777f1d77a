"""Order states and transitions.

PLACED ──submit──▶ SUBMITTED ──ship──▶ SHIPPED
   └──cancel──▶ CANCELLED ◀┘ abort

The methods of ``Order`` enforce these transitions.
"""

import enum

from pragmatic_ddd import DomainError


class OrderStatus(enum.StrEnum):
    PLACED = "placed"
    SUBMITTED = "submitted"
    SHIPPED = "shipped"
    CANCELLED = "cancelled"


class OrderStatusError(DomainError):
    """The order's status forbids the operation. API clients can rely on ``code``."""

    def __init__(self, status: OrderStatus) -> None:
        super().__init__(status)
        self.reason = "not submitted" if status is OrderStatus.PLACED else f"already {status}"
        self.code = "shop.order." + self.reason.replace(" ", "-")

    def __str__(self) -> str:
        return f"the order is {self.reason}"
