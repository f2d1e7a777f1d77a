"""Create the tables."""

import sqlalchemy as sa
from alembic import op

from pragmatic_ddd_sqlalchemy.column_types import exact_text, json_document
from pragmatic_ddd_sqlalchemy.migrations import create_tables, drop_tables

revision = "0001"
down_revision = None

LIBRARY_TABLES = ("outbox_message",)


def upgrade() -> None:
    create_tables(*LIBRARY_TABLES)
    op.create_table(
        "order_list",
        sa.Column("order_id", sa.String(length=40), nullable=False),
        sa.Column("version", sa.Integer(), nullable=False),
        sa.Column("customer_id", sa.String(length=40), nullable=False),
        sa.Column("status", exact_text(50), nullable=False),
        sa.Column("total", json_document(), nullable=False),
        sa.PrimaryKeyConstraint("order_id"),
    )
    op.create_index("ix_order_list_customer", "order_list", ["customer_id", "order_id"])

    op.create_table(
        "shop_order",
        sa.Column("id", sa.String(length=40), nullable=False),
        sa.Column("version", sa.Integer(), nullable=False),
        sa.Column("customer_id", sa.String(length=40), nullable=False),
        sa.Column("status", exact_text(50), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_index("ix_shop_order_customer_id", "shop_order", ["customer_id"])

    op.create_table(
        "shop_order_line",
        sa.Column("id", sa.String(length=40), nullable=False),
        sa.Column("order_id", sa.String(length=40), nullable=False),
        sa.Column("number", sa.Integer(), nullable=False),
        sa.Column("sku", sa.String(length=40), nullable=False),
        sa.Column("quantity", sa.Integer(), nullable=False),
        sa.Column("unit_price", json_document(), nullable=False),
        sa.ForeignKeyConstraint(["order_id"], ["shop_order.id"]),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_index("ix_shop_order_line_order_id", "shop_order_line", ["order_id"])


def downgrade() -> None:
    op.drop_table("shop_order_line")
    op.drop_table("shop_order")
    op.drop_table("order_list")
    drop_tables(*LIBRARY_TABLES)
