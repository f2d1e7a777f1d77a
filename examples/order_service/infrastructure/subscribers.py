"""The subscribers. They are durable, so their writes through the session commit exactly once."""

import logging

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from examples.order_service.domain import OrderCancelled, OrderPaid
from examples.order_service.infrastructure.order_list import SqlAlchemyOrderList
from examples.order_service.infrastructure.packing_list import PackingList
from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Router

_logger = logging.getLogger(__name__)
router = Router()


# Both handlers have one name, so that a cancellation cannot overtake its payment.
@router.subscriber("warehouse")
async def pack(paid: OrderPaid, session: AsyncSession) -> None:
    await PackingList(session).put(paid.aggregate_id)
    _logger.info("order %s added to the packing list", paid.aggregate_id)


@router.subscriber("warehouse")
async def unpack(event: OrderCancelled, session: AsyncSession) -> None:
    await PackingList(session).remove(event.aggregate_id)
    _logger.info("order %s will not be packed: %s", event.aggregate_id, event.operation_code)


# A batch is one transaction, and rebuilds each order's row once.
@router.subscriber("order-list", batch_size=100)
async def update_order_list(events: list[DomainEvent], session: AsyncSession) -> None:
    def rebuild(sync_session: Session) -> None:
        orders = SqlAlchemyOrderList(sync_session.connection())
        for order_id in sorted({event.aggregate_id for event in events}):
            orders.resynchronize(order_id)

    await session.run_sync(rebuild)
