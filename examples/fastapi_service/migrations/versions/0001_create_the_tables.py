"""Create the library's tables and the orders."""

import sqlalchemy as sa
from alembic import op
from pragmatic_ddd_sqlalchemy.migrations import create_tables, drop_tables

revision = "0001"
down_revision = None

LIBRARY_TABLES = (
    "outbox_message",
    "inbox_message",
    "inbox_watermark",
    "durable_subscription",
    "durable_queue",
    "durable_delivery",
    "durable_timer",
    "durable_saga",
)


def upgrade() -> None:
    create_tables(*LIBRARY_TABLES)
    op.create_index("outbox_message_aggregate", "outbox_message", ["aggregate_id"])
    op.create_table(
        "orders",
        sa.Column("id", sa.String(40), primary_key=True),
        sa.Column("product", sa.String(40), nullable=False),
        sa.Column("status", sa.String(20), nullable=False),
        sa.Column("version", sa.Integer, nullable=False, server_default="1"),
        mysql_charset="utf8mb4",
    )


def downgrade() -> None:
    op.drop_table("orders")
    drop_tables(*LIBRARY_TABLES)
