"""The subscribers. Events are delivered at least once, and each handles duplicates differently."""

import logging

from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from examples.order_service.domain import OrderCancelled, OrderPaid
from examples.order_service.infrastructure.order_list import SqlAlchemyOrderList
from examples.order_service.infrastructure.packing_list import PackingList
from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Application

_logger = logging.getLogger(__name__)


def subscribe(app: Application[AsyncEngine]) -> None:
    # The inbox records the event in the handler's transaction, and drops later copies of it.
    @app.subscriber("warehouse-pack", inbox=True)
    async def pack(paid: OrderPaid, session: AsyncSession) -> None:
        await PackingList(session).put(paid.aggregate_id)
        _logger.info("order %s added to the packing list", paid.aggregate_id)

    @app.subscriber("warehouse-unpack", inbox=True)
    async def unpack(cancelled: OrderCancelled, session: AsyncSession) -> None:
        await PackingList(session).remove(cancelled.aggregate_id)
        cause = cancelled.operation_code  # a cancellation or an account closure
        _logger.info("order %s will not be packed: %s", cancelled.aggregate_id, cause)

    # Rebuilding the row from the order is idempotent, so this needs no inbox.
    @app.subscriber("order-list")
    async def update_order_list(event: DomainEvent) -> None:
        async with app.engine.connect() as connection:
            await connection.run_sync(
                lambda bind: SqlAlchemyOrderList(bind).resynchronize(event.aggregate_id)
            )
