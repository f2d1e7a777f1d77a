"""The order aggregate.

Each method checks the order's status, changes the state and collects an event. The
invariants are checked at every commit.
"""

import datetime as dt
from collections.abc import Sequence
from typing import Self

import attrs

from examples.checkout.orders.domain.money import Money
from examples.checkout.orders.domain.order_events import (
    OrderCancelled,
    OrderedItem,
    OrderLineAdded,
    OrderPlaced,
    OrderShipped,
    OrderSubmitted,
)
from examples.checkout.orders.domain.order_line import OrderLine
from examples.checkout.orders.domain.order_status import OrderStatus, OrderStatusError
from pragmatic_ddd import AggregateRoot, check_invariants, invariant

MOST_PIECES = 100


class Order(AggregateRoot, name="shop.order"):
    id: str
    customer_id: str
    status: OrderStatus = OrderStatus.PLACED
    lines: list[OrderLine] = attrs.field(factory=list)

    @classmethod
    def place(cls, order_id: str, customer_id: str, items: Sequence[OrderedItem]) -> Self:
        lines = [OrderLine.of(item) for item in items]
        order = cls(id=order_id, customer_id=customer_id, lines=lines)
        check_invariants(order)  # before the commit does, because only valid lines have a total
        order.collect_event(
            OrderPlaced(
                aggregate_id=order.id,
                customer_id=customer_id,
                items=tuple(items),
                total=order.total,
            )
        )
        return order

    @property
    def total(self) -> Money:
        first, *others = [line.total for line in self.lines]
        return sum(others, start=first)

    @property
    def pieces(self) -> int:
        return sum(line.quantity for line in self.lines)

    @invariant("an order must have at least one line")
    def has_lines(self) -> bool:
        return bool(self.lines)

    @invariant(f"an order may have at most {MOST_PIECES} units, got {{pieces}}")
    def is_within_limit(self) -> bool:
        return self.pieces <= MOST_PIECES

    @invariant("an order must use one currency")
    def has_one_currency(self) -> bool:
        return len({line.unit_price.currency for line in self.lines}) <= 1

    def add_line(self, item: OrderedItem) -> None:
        self._require(OrderStatus.PLACED)
        self.lines.append(OrderLine.of(item))
        check_invariants(self)  # as in place()
        self.collect_event(OrderLineAdded(aggregate_id=self.id, item=item, total=self.total))

    def submit(self, address: str, pay_within: dt.timedelta) -> None:
        """Start the checkout, which ends with ``ship`` or ``abort``."""
        self._require(OrderStatus.PLACED)
        self.status = OrderStatus.SUBMITTED
        self.collect_event(
            OrderSubmitted(
                aggregate_id=self.id, total=self.total, address=address, pay_within=pay_within
            )
        )

    def ship(self, tracking_code: str) -> None:
        self._require(OrderStatus.SUBMITTED)
        self.status = OrderStatus.SHIPPED
        self.collect_event(OrderShipped(aggregate_id=self.id, tracking_code=tracking_code))

    def abort(self, reason: str) -> None:
        self._require(OrderStatus.SUBMITTED)
        self._cancel(reason)

    def cancel(self, reason: str) -> None:
        self._require(OrderStatus.PLACED)
        self._cancel(reason)

    def _require(self, status: OrderStatus) -> None:
        if self.status is not status:
            raise OrderStatusError(self.status)

    def _cancel(self, reason: str) -> None:
        self.status = OrderStatus.CANCELLED
        self.collect_event(OrderCancelled(aggregate_id=self.id, reason=reason))
