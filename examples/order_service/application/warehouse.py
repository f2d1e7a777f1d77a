"""The warehouse subscriber, which packs paid orders.

Events are delivered at least once. The packing list is keyed by order id, so a duplicate event
does not pack an order twice.
"""

import logging
from abc import abstractmethod
from typing import Protocol

import attrs

from examples.order_service.domain import OrderCancelled, OrderPaid
from pragmatic_ddd.ports import ISubscriberRegistry

_logger = logging.getLogger(__name__)


class IPackingList(Protocol):
    """The orders waiting to be packed."""

    @abstractmethod
    def put(self, order_id: str) -> bool:
        """Add an order. Return ``False`` if it was already listed."""

    @abstractmethod
    def remove(self, order_id: str) -> None:
        """Remove an order if it is listed."""


@attrs.frozen
class Warehouse:
    packing_list: IPackingList

    def subscribe_to(self, events: ISubscriberRegistry) -> None:
        events.register_subscriber("warehouse-pack", OrderPaid, self.pack)
        events.register_subscriber("warehouse-unpack", OrderCancelled, self.unpack)

    def pack(self, paid: OrderPaid) -> None:
        is_new = self.packing_list.put(paid.aggregate_id)
        outcome = "added to" if is_new else "is already on"
        _logger.info("order %s %s the packing list", paid.aggregate_id, outcome)

    def unpack(self, cancelled: OrderCancelled) -> None:
        self.packing_list.remove(cancelled.aggregate_id)
        cause = cancelled.operation_code  # a cancellation or an account closure
        _logger.info("order %s will not be packed: %s", cancelled.aggregate_id, cause)
