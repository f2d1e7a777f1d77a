"""Tables for orders, order lines, the order list and checkouts."""

import sqlalchemy as sa

from examples.checkout.database import metadata
from examples.checkout.orders.domain import Money, OrderStatus
from pragmatic_ddd_orjson import ValueCodecs
from pragmatic_ddd_sqlalchemy import EnumValueType, ValueObjectType

# Money uses one column. To sum amounts in SQL, use unit_price_amount and unit_price_currency.
_MONEY = ValueObjectType(ValueCodecs().codec(Money))
_STATUS = EnumValueType(OrderStatus)

shop_order = sa.Table(
    "shop_order",
    metadata,
    sa.Column("id", sa.String(40), primary_key=True),
    sa.Column("version", sa.Integer, nullable=False),
    sa.Column("customer_id", sa.String(40), nullable=False, index=True),
    sa.Column("status", _STATUS, nullable=False),
)

shop_order_line = sa.Table(
    "shop_order_line",
    metadata,
    sa.Column("id", sa.String(40), primary_key=True),
    sa.Column("order_id", sa.ForeignKey(shop_order.c.id), nullable=False, index=True),
    sa.Column("number", sa.Integer, nullable=False, key="position"),  # the order of the list
    sa.Column("sku", sa.String(40), nullable=False),
    sa.Column("quantity", sa.Integer, nullable=False),
    sa.Column("unit_price", _MONEY, nullable=False),
)

order_list = sa.Table(
    "order_list",
    metadata,
    sa.Column("order_id", sa.String(40), primary_key=True),
    sa.Column("version", sa.Integer, nullable=False),
    sa.Column("customer_id", sa.String(40), nullable=False),
    sa.Column("status", _STATUS, nullable=False),
    sa.Column("total", _MONEY, nullable=False),
    sa.Index("ix_order_list_customer", "customer_id", "order_id"),
)

shop_checkout = sa.Table(
    "shop_checkout",
    metadata,
    sa.Column("id", sa.String(40), primary_key=True),
    sa.Column("version", sa.Integer, nullable=False),
    sa.Column("address", sa.String(200), nullable=False),
    sa.Column("is_paid", sa.Boolean, nullable=False),
)
