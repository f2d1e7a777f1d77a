"""The commands. ``app.execute`` runs each in one transaction.

They contain no event code: the aggregate collects events, and the outbox stores and sends them.
"""

import datetime as dt
from collections.abc import Sequence

import attrs

from examples.checkout.orders.domain import IOrderRepository, Order, OrderedItem


@attrs.frozen
class PaymentTerms:
    """How long a customer has to pay for a submitted order."""

    timeout: dt.timedelta


async def place_order(
    order_id: str, customer_id: str, items: Sequence[OrderedItem], orders: IOrderRepository
) -> Order:
    order = Order.place(order_id, customer_id, items)
    orders.add(order)
    return order


async def add_line(order_id: str, item: OrderedItem, orders: IOrderRepository) -> Order:
    order = await orders.get(order_id)
    order.add_line(item)
    return order


async def submit_order(
    order_id: str, address: str, orders: IOrderRepository, terms: PaymentTerms
) -> Order:
    order = await orders.get(order_id)
    order.submit(address, terms.timeout)
    return order


async def cancel_order(order_id: str, reason: str, orders: IOrderRepository) -> Order:
    order = await orders.get(order_id)
    order.cancel(reason)
    return order


async def close_account(customer_id: str, orders: IOrderRepository) -> int:
    """Cancel the customer's open orders atomically and return their count."""
    open_orders = await orders.open_of(customer_id)
    for order in open_orders:
        order.cancel("the account was closed")
    return len(open_orders)
