"""The mappings, which keep the domain classes independent of SQLAlchemy."""

import sqlalchemy as sa

from examples.checkout.orders.domain import Checkout, Order, OrderLine
from examples.checkout.orders.infrastructure.tables import (
    shop_checkout,
    shop_order,
    shop_order_line,
)
from pragmatic_ddd_sqlalchemy import map_aggregate


def map_orders() -> None:
    """Map the classes unless they are already mapped."""
    if sa.inspect(Order, raiseerr=False) is not None:
        return
    map_aggregate(Order, shop_order, children={OrderLine: shop_order_line})
    map_aggregate(Checkout, shop_checkout)
