"""The read model: a paginated list of a customer's orders.

A subscriber updates it after the commit, so it can be stale. Do not base business decisions on it.
"""

from typing import Protocol

import attrs

from examples.order_service.domain import EVENTS, Money, Order, OrderStatus
from pragmatic_ddd import DomainEvent
from pragmatic_ddd.ports import IPageQuery, IReadModelResynchronizer, ISubscriberRegistry


@attrs.frozen(kw_only=True)
class OrderSummary:
    order_id: str
    customer_id: str
    status: OrderStatus
    total: Money


class IOrderList(IPageQuery[str, OrderSummary], IReadModelResynchronizer, Protocol):
    """Lists orders by customer id, newest first."""


def summary_of(order: Order) -> OrderSummary:
    """Project an order to its row in the list."""
    return OrderSummary(
        order_id=order.id,
        customer_id=order.customer_id,
        status=order.status,
        total=order.total,
    )


@attrs.frozen
class OrderListUpdater:
    """Rebuilds an order's row after each of its events."""

    order_list: IOrderList

    def subscribe_to(self, events: ISubscriberRegistry) -> None:
        for event_type in EVENTS:
            events.register_subscriber("order-list", event_type, self.follow)

    def follow(self, event: DomainEvent) -> None:
        self.order_list.resynchronize(event.aggregate_id)
