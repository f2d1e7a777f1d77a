"""The application service, which runs each command in one transaction.

It contains no event code: the aggregate collects events, and the outbox stores and sends them.
"""

import datetime as dt
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

import attrs

from examples.checkout.orders.application.commands import (
    AddLine,
    CancelOrder,
    CloseAccount,
    PlaceOrder,
    SubmitOrder,
)
from examples.checkout.orders.domain import IOrderRepository, Order
from pragmatic_ddd.domain import uuid7_text


@attrs.frozen
class OrderService:
    """Places, submits and cancels orders.

    Attributes:
        transaction: Begins a transaction, which commits unless its block raises.
        payment_timeout: How long a customer has to pay for a submitted order.

    Raises:
        DomainError: The command breaks a business rule. Nothing was changed.
        AggregateNotFoundError: There is no such order.
        ConcurrencyError: Another transaction changed the order first. Retry the command.
    """

    transaction: Callable[[], AbstractAsyncContextManager[IOrderRepository]]
    payment_timeout: dt.timedelta

    async def get(self, order_id: str) -> Order:
        async with self.transaction() as orders:
            return await orders.get(order_id)

    async def place(self, command: PlaceOrder) -> Order:
        order = Order.place(uuid7_text(), command.customer_id, command.items)
        async with self.transaction() as orders:
            orders.add(order)
        return order

    async def add_line(self, command: AddLine) -> Order:
        return await self._change(command.order_id, lambda order: order.add_line(command.item))

    async def submit(self, command: SubmitOrder) -> Order:
        return await self._change(
            command.order_id, lambda order: order.submit(command.address, self.payment_timeout)
        )

    async def cancel(self, command: CancelOrder) -> Order:
        return await self._change(command.order_id, lambda order: order.cancel(command.reason))

    async def close_account(self, command: CloseAccount) -> int:
        """Cancel the customer's open orders atomically and return their count."""
        async with self.transaction() as orders:
            open_orders = await orders.open_of(command.customer_id)
            for order in open_orders:
                order.cancel_with_account()
        return len(open_orders)

    async def _change(self, order_id: str, change: Callable[[Order], None]) -> Order:
        async with self.transaction() as orders:
            order = await orders.get(order_id)
            change(order)
        return order
