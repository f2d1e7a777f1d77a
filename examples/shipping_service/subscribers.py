"""Idempotent handlers for the shop's events.

The inbox records each event in the handler's unit of work, so the inbox row and the handler's
changes commit atomically.
"""

import logging

from examples.shipping_service.events import OrderCancelled, OrderPaid
from examples.shipping_service.shipment import Shipment
from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import AggregateNotFoundError
from pragmatic_ddd_app import Router

_logger = logging.getLogger(__name__)
router = Router()


@router.subscriber("shipping.prepare", inbox=True)
def prepare(paid: OrderPaid, work: IUnitOfWork) -> None:
    shipment = Shipment(id=paid.aggregate_id)
    shipment.prepare()
    work.add(shipment)
    _logger.info("shipment of order %s prepared", paid.aggregate_id)


@router.subscriber("shipping.stop", inbox=True)
def stop(cancelled: OrderCancelled, work: IUnitOfWork) -> None:
    try:
        work.get(Shipment, cancelled.aggregate_id).stop()
    except AggregateNotFoundError:
        return  # cancelled before it was paid: there is nothing to stop
    _logger.info("shipment of order %s stopped", cancelled.aggregate_id)
