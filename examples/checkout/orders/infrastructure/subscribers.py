"""The subscribers. They are durable, so their writes through the session commit exactly once."""

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from examples.checkout.contracts import CheckoutFailed, CheckoutSucceeded
from examples.checkout.orders.domain import Order, OrderEvent
from examples.checkout.orders.infrastructure.order_list import SqlAlchemyOrderList
from pragmatic_ddd_app import AsyncUnitOfWork, Router

router = Router()


@router.subscriber("orders")
async def ship(event: CheckoutSucceeded, work: AsyncUnitOfWork) -> None:
    order = await work.get(Order, event.aggregate_id)
    order.ship(event.tracking_code)


@router.subscriber("orders")
async def abort(event: CheckoutFailed, work: AsyncUnitOfWork) -> None:
    order = await work.get(Order, event.aggregate_id)
    order.abort(event.reason)


# A batch is one transaction, and rebuilds each order's row once.
@router.subscriber("order-list", batch_size=100)
async def update_order_list(events: list[OrderEvent], session: AsyncSession) -> None:
    def rebuild(sync_session: Session) -> None:
        orders = SqlAlchemyOrderList(sync_session.connection())
        for order_id in sorted({event.aggregate_id for event in events}):
            orders.resynchronize(order_id)

    await session.run_sync(rebuild)
