"""Imperative mappings, which keep the domain classes independent of SQLAlchemy."""

import sqlalchemy as sa
from sqlalchemy import orm

from examples.checkout.orders.domain import Checkout, Order, OrderLine
from examples.checkout.orders.infrastructure.tables import (
    shop_checkout,
    shop_order,
    shop_order_line,
)


def map_orders() -> None:
    """Map the classes unless they are already mapped."""
    if sa.inspect(Order, raiseerr=False) is not None:
        return
    mappers = orm.registry()
    mappers.map_imperatively(Checkout, shop_checkout, version_id_col=shop_checkout.c.version)
    mappers.map_imperatively(
        OrderLine,
        shop_order_line,
        # The foreign key is private because it is not part of the domain model.
        properties={"_order_id": shop_order_line.c.order_id},
    )
    mappers.map_imperatively(
        Order,
        shop_order,
        version_id_col=shop_order.c.version,
        properties={
            "lines": orm.relationship(
                OrderLine,
                order_by=shop_order_line.c.number,
                cascade="all, delete-orphan",
                lazy="selectin",
            )
        },
    )
