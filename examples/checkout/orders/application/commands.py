"""Commands and their functions. ``app.execute`` runs each in one transaction.

They contain no event code: the aggregate collects events, and the outbox stores and sends them.
"""

import datetime as dt

import attrs

from examples.checkout.orders.domain import IOrderRepository, Order, OrderedItem
from pragmatic_ddd.domain import uuid7_text


@attrs.frozen
class PaymentTerms:
    """How long a customer has to pay for a submitted order."""

    timeout: dt.timedelta


@attrs.frozen(kw_only=True)
class PlaceOrder:
    customer_id: str
    items: tuple[OrderedItem, ...]


async def place_order(command: PlaceOrder, orders: IOrderRepository) -> Order:
    order = Order.place(uuid7_text(), command.customer_id, command.items)
    orders.add(order)
    return order


@attrs.frozen(kw_only=True)
class AddLine:
    order_id: str
    item: OrderedItem


async def add_line(command: AddLine, orders: IOrderRepository) -> Order:
    order = await orders.get(command.order_id)
    order.add_line(command.item)
    return order


@attrs.frozen(kw_only=True)
class SubmitOrder:
    order_id: str
    address: str


async def submit_order(
    command: SubmitOrder, orders: IOrderRepository, terms: PaymentTerms
) -> Order:
    order = await orders.get(command.order_id)
    order.submit(command.address, terms.timeout)
    return order


@attrs.frozen(kw_only=True)
class CancelOrder:
    order_id: str
    reason: str


async def cancel_order(command: CancelOrder, orders: IOrderRepository) -> Order:
    order = await orders.get(command.order_id)
    order.cancel(command.reason)
    return order


async def close_account(customer_id: str, orders: IOrderRepository) -> int:
    """Cancel the customer's open orders atomically and return their count."""
    open_orders = await orders.open_of(customer_id)
    for order in open_orders:
        order.cancel_with_account()
    return len(open_orders)
