"""Durable handlers for the shop's events.

Their changes commit exactly once. They have one name, so that a cancellation cannot overtake its
payment.
"""

import logging

from examples.shipping_service.events import OrderCancelled, OrderPaid
from examples.shipping_service.shipment import Shipment
from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import AggregateNotFoundError
from pragmatic_ddd_app import Router

_logger = logging.getLogger(__name__)
router = Router()


@router.subscriber("shipping")
def prepare(paid: OrderPaid, work: IUnitOfWork) -> None:
    shipment = Shipment(id=paid.aggregate_id)
    shipment.prepare()
    work.add(shipment)
    _logger.info("shipment of order %s prepared", paid.aggregate_id)


@router.subscriber("shipping")
def stop(cancelled: OrderCancelled, work: IUnitOfWork) -> None:
    try:
        work.get(Shipment, cancelled.aggregate_id).stop()
    except AggregateNotFoundError:
        return  # cancelled before it was paid: there is nothing to stop
    _logger.info("shipment of order %s stopped", cancelled.aggregate_id)
