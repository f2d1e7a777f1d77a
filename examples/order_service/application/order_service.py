"""The application service, which runs each command in one transaction.

It contains no event code: the aggregate collects events, and the outbox stores and sends them.
"""

import attrs

from examples.order_service.application.commands import (
    AddLine,
    CancelOrder,
    CloseAccount,
    PayOrder,
    PlaceOrder,
    ShipOrder,
)
from examples.order_service.application.units_of_work import IUnitsOfWork
from examples.order_service.domain import Order
from pragmatic_ddd.application.application_service import ApplicationService
from pragmatic_ddd.domain import uuid7_text
from pragmatic_ddd.ports import DryRunResult


@attrs.frozen
class OrderService(ApplicationService):
    """Places, pays, ships and cancels orders.

    Raises:
        DomainError: The command breaks a business rule. Nothing was changed.
        AggregateNotFoundError: There is no such order.
        ConcurrencyError: Another transaction changed the order first. Retry the command.
    """

    units_of_work: IUnitsOfWork

    def place(self, command: PlaceOrder) -> str:
        """Return the id of the new order."""
        return self._create(lambda: _new_order(command)).id

    def try_place(self, command: PlaceOrder) -> DryRunResult:
        """Report broken rules without placing the order, for example to validate a form."""
        return self._try_create(lambda: _new_order(command))

    def add_line(self, command: AddLine) -> None:
        self._change(Order, command.order_id, lambda order: order.add_line(command.item))

    def pay(self, command: PayOrder) -> None:
        self._change(Order, command.order_id, lambda order: order.pay(command.payment_reference))

    def ship(self, command: ShipOrder) -> None:
        self._change(Order, command.order_id, lambda order: order.ship(command.tracking_code))

    def cancel(self, command: CancelOrder) -> None:
        self._change(Order, command.order_id, lambda order: order.cancel(command.reason))

    def close_account(self, command: CloseAccount) -> int:
        """Cancel the customer's open orders atomically and return their count."""
        with self.units_of_work() as work:
            orders = work.orders.open_of(command.customer_id)
            for order in orders:
                order.cancel_with_account()
                work.orders.save(order)
            work.commit()
        return len(orders)


def _new_order(command: PlaceOrder) -> Order:
    return Order.place(uuid7_text(), command.customer_id, command.items)
