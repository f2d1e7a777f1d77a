"""The read model: a paginated list of a customer's orders.

A subscriber updates it after the commit, so it can be stale. Do not base business decisions on it.
"""

import attrs

from examples.checkout.orders.domain import Money, Order, OrderStatus


@attrs.frozen(kw_only=True)
class OrderSummary:
    order_id: str
    customer_id: str
    status: OrderStatus
    total: Money


def summary_of(order: Order) -> OrderSummary:
    """Project an order to its row in the list."""
    return OrderSummary(
        order_id=order.id,
        customer_id=order.customer_id,
        status=order.status,
        total=order.total,
    )
