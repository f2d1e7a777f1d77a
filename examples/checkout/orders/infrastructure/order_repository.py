"""The order repository, on the application's async unit of work."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine

from examples.checkout.orders.domain import IOrderRepository, Order, OrderStatus
from examples.checkout.orders.infrastructure.tables import shop_order
from pragmatic_ddd_app import Application, AsyncUnitOfWork


@attrs.frozen
class SqlAlchemyOrderRepository:
    work: AsyncUnitOfWork

    def add(self, order: Order) -> None:
        self.work.add(order)

    async def get(self, order_id: str) -> Order:
        return await self.work.get(Order, order_id)

    async def open_of(self, customer_id: str) -> Sequence[Order]:
        column = shop_order.c
        is_open = column.status == OrderStatus.PLACED
        orders = sa.select(Order).where(column.customer_id == customer_id, is_open)
        # Ids are UUIDv7, which sort by creation time.
        return (await self.work.session.scalars(orders.order_by(column.id))).all()


@asynccontextmanager
async def transaction(app: Application[AsyncEngine]) -> AsyncGenerator[IOrderRepository]:
    """Commit the block's changes to orders together with their events, unless it raises."""
    async with app.unit_of_work() as work:
        yield SqlAlchemyOrderRepository(work)
        await work.commit()
