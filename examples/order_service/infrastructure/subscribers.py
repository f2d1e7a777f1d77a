"""The subscribers. Events are delivered at least once, and each handles duplicates differently."""

import logging

from sqlalchemy.ext.asyncio import AsyncSession

from examples.order_service.domain import OrderCancelled, OrderPaid
from examples.order_service.infrastructure.order_list import SqlAlchemyOrderList
from examples.order_service.infrastructure.packing_list import PackingList
from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Router

_logger = logging.getLogger(__name__)
router = Router()


# The inbox records the event in the handler's transaction, and drops later copies of it.
@router.subscriber("warehouse-pack", inbox=True)
async def pack(paid: OrderPaid, session: AsyncSession) -> None:
    await PackingList(session).put(paid.aggregate_id)
    _logger.info("order %s added to the packing list", paid.aggregate_id)


@router.subscriber("warehouse-unpack", inbox=True)
async def unpack(event: OrderCancelled, session: AsyncSession) -> None:
    await PackingList(session).remove(event.aggregate_id)
    _logger.info("order %s will not be packed: %s", event.aggregate_id, event.operation_code)


# Rebuilding the row from the order is idempotent, so this needs a session but no inbox.
@router.subscriber("order-list")
async def update_order_list(event: DomainEvent, session: AsyncSession) -> None:
    order_id = event.aggregate_id
    await session.run_sync(lambda it: SqlAlchemyOrderList(it.connection()).resynchronize(order_id))
