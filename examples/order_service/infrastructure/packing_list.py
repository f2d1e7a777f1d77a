"""The orders that the warehouse packs. In a larger system, another service would own this."""

from collections.abc import Sequence

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession

from examples.order_service.infrastructure.tables import packing_list


@attrs.frozen
class PackingList:
    session: AsyncSession

    async def put(self, order_id: str) -> None:
        await self.session.execute(sa.insert(packing_list).values(order_id=order_id))

    async def remove(self, order_id: str) -> None:
        is_order = packing_list.c.order_id == order_id
        await self.session.execute(sa.delete(packing_list).where(is_order))

    async def newest(self, count: int) -> Sequence[str]:
        ids = sa.select(packing_list.c.order_id).order_by(packing_list.c.order_id.desc())
        return (await self.session.scalars(ids.limit(count))).all()
