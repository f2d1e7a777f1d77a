"""The order repository interface."""

from abc import abstractmethod
from collections.abc import Sequence
from typing import Protocol

from examples.checkout.orders.domain.order import Order


class IOrderRepository(Protocol):
    """The orders, in one transaction. Its commit saves the changes to any loaded order."""

    @abstractmethod
    def add(self, order: Order) -> None:
        """Save a new order on commit."""

    @abstractmethod
    async def get(self, order_id: str) -> Order:
        """Return an order, or raise ``AggregateNotFoundError``."""

    @abstractmethod
    async def open_of(self, customer_id: str) -> Sequence[Order]:
        """Return the orders of a customer that can still be cancelled, sorted by id."""
