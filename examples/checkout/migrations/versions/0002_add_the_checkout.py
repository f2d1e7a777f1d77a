"""Add the checkout, and the tables of subscribers, timers and sagas."""

import sqlalchemy as sa
from alembic import op

from pragmatic_ddd_sqlalchemy.column_types import exact_text
from pragmatic_ddd_sqlalchemy.migrations import create_tables, drop_tables, upgrade_to_format_10

revision = "0002"
down_revision = "0001"

LIBRARY_TABLES = (
    "durable_subscription",
    "durable_queue",
    "durable_delivery",
    "durable_timer",
    "durable_saga",
)


def upgrade() -> None:
    create_tables(*LIBRARY_TABLES)
    upgrade_to_format_10()
    op.create_table(
        "shop_checkout",
        sa.Column("id", sa.String(length=40), nullable=False),
        sa.Column("version", sa.Integer(), nullable=False),
        sa.Column("address", sa.String(length=200), nullable=False),
        sa.Column("is_paid", sa.Boolean(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_table(
        "shop_payment",
        sa.Column("id", sa.String(length=40), nullable=False),
        sa.Column("amount", sa.Numeric(precision=14, scale=2), nullable=False),
        sa.Column("currency", sa.String(length=3), nullable=False),
        sa.Column("status", exact_text(50), nullable=False),
        sa.Column("version", sa.Integer(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_table(
        "shop_shipment",
        sa.Column("id", sa.String(length=40), nullable=False),
        sa.Column("address", sa.String(length=200), nullable=False),
        sa.Column("tracking_code", sa.String(length=50), nullable=True),
        sa.Column("version", sa.Integer(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )


def downgrade() -> None:
    op.drop_table("shop_shipment")
    op.drop_table("shop_payment")
    op.drop_table("shop_checkout")
    drop_tables(
        *LIBRARY_TABLES,
        "outbox_destination",
        "outbox_format",
        "outbox_topic",
        "durable_position",
        "durable_removal",
        "durable_cancellation",
    )
