"""The order repository, on the application's async unit of work."""

from collections.abc import Sequence

import attrs
import sqlalchemy as sa

from examples.checkout.orders.domain import Order, OrderStatus
from examples.checkout.orders.infrastructure.tables import shop_order
from pragmatic_ddd_app import AsyncUnitOfWork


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
        return (await self.work.session.scalars(orders.order_by(column.id))).all()
