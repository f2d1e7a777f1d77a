"""Create the tables."""

# ruff: noqa: E501  # generated SQL expressions

import sqlalchemy as sa
from alembic import op
from sqlalchemy.dialects import mysql

from examples.checkout.migrations.columns import INNODB, INSTANT, LONG_TEXT, text
from pragmatic_ddd_sqlalchemy.column_types import exact_text, json_document

revision = "0001"
down_revision = None


def upgrade() -> None:
    op.create_table(
        "inbox_message",
        sa.Column("subscriber", text(200), nullable=False),
        sa.Column("message_id", text(200), nullable=False),
        sa.Column("handled_at", INSTANT, nullable=False),
        sa.PrimaryKeyConstraint("subscriber", "message_id"),
        info={"pragmatic_ddd.ddl": "inbox_ddl"},
        **INNODB,
    )
    with op.batch_alter_table("inbox_message", schema=None) as batch_op:
        batch_op.create_index("inbox_message_handled", ["handled_at"], unique=False)

    op.create_table(
        "inbox_watermark",
        sa.Column("subscriber", text(200), nullable=False),
        sa.Column("aggregate_type", text(200), nullable=False),
        sa.Column("aggregate_id", text(200), nullable=False),
        sa.Column("epoch", sa.Integer(), nullable=False),
        sa.Column("aggregate_version", sa.BigInteger(), nullable=False),
        sa.Column("event_index", sa.Integer(), nullable=False),
        sa.Column("handled_at", INSTANT, nullable=False),
        sa.PrimaryKeyConstraint("subscriber", "aggregate_type", "aggregate_id"),
        info={"pragmatic_ddd.ddl": "watermark_ddl"},
        **INNODB,
    )
    op.create_table(
        "order_list",
        sa.Column("order_id", sa.String(length=40), nullable=False),
        sa.Column("version", sa.Integer(), nullable=False),
        sa.Column("customer_id", sa.String(length=40), nullable=False),
        sa.Column("status", exact_text(50), nullable=False),
        sa.Column("total", json_document(), nullable=False),
        sa.PrimaryKeyConstraint("order_id"),
    )
    with op.batch_alter_table("order_list", schema=None) as batch_op:
        batch_op.create_index("ix_order_list_customer", ["customer_id", "order_id"], unique=False)

    op.create_table(
        "outbox_message",
        sa.Column(
            "id",
            sa.BigInteger().with_variant(sa.Integer(), "sqlite"),
            sa.Identity(always=False, cache=1),
            nullable=False,
        ),
        sa.Column("message_id", text(200), nullable=False),
        sa.Column("aggregate_type", text(200), nullable=False),
        sa.Column("aggregate_id", text(200), nullable=False),
        sa.Column("aggregate_version", sa.BigInteger(), nullable=True),
        sa.Column("event_index", sa.Integer(), nullable=False),
        sa.Column("event_type", text(200), nullable=False),
        sa.Column("event_version", sa.Integer(), nullable=False),
        sa.Column("payload", LONG_TEXT, nullable=False),
        sa.Column("headers", LONG_TEXT, nullable=False),
        sa.Column("status", text(10), nullable=False),
        sa.Column("attempts", sa.Integer(), nullable=False),
        sa.Column("failures", sa.Integer(), nullable=False),
        sa.Column("due_at", INSTANT, nullable=False),
        sa.Column("claim_token", text(64), nullable=True),
        sa.Column("claimed_at", INSTANT, nullable=True),
        sa.Column("last_error", text(4000), nullable=True),
        sa.Column("created_at", INSTANT, nullable=False),
        sa.Column("sent_at", INSTANT, nullable=True),
        sa.Column("receipt", text(500), nullable=True),
        sa.CheckConstraint(
            "status IN ('PENDING', 'PROCESSING', 'SENT', 'FAILED', 'SKIPPED')",
            name="outbox_message_status",
        ),
        sa.PrimaryKeyConstraint("id"),
        sa.UniqueConstraint("message_id", name="outbox_message_message_id"),
        info={"pragmatic_ddd.ddl": "ddl"},
        **INNODB,
        sqlite_autoincrement=True,
    )
    with op.batch_alter_table("outbox_message", schema=None) as batch_op:
        if op.get_context().dialect.name in ("mysql", "mariadb"):
            batch_op.add_column(
                sa.Column(
                    "due_sort",
                    mysql.DATETIME(fsp=6),
                    sa.Computed(
                        "CASE WHEN status IN ('PENDING', 'PROCESSING') THEN due_at END",
                        persisted=True,
                    ),
                    nullable=True,
                )
            )
            batch_op.add_column(
                sa.Column(
                    "unsent",
                    mysql.TINYINT(),
                    sa.Computed(
                        "CASE WHEN status NOT IN ('SENT', 'SKIPPED') THEN 1 END", persisted=True
                    ),
                    nullable=True,
                )
            )
            batch_op.add_column(
                sa.Column(
                    "hindered",
                    mysql.TINYINT(),
                    sa.Computed(
                        "CASE WHEN status NOT IN ('SENT', 'SKIPPED') AND (status <> 'PENDING' OR failures > 0 OR claim_token IS NOT NULL) THEN 1 END",
                        persisted=True,
                    ),
                    nullable=True,
                )
            )
            batch_op.create_index(
                batch_op.f("outbox_message_due"), ["due_sort", "id"], unique=False
            )
            batch_op.create_index(
                batch_op.f("outbox_message_unsent"),
                ["unsent", "aggregate_type", "aggregate_id", "id"],
                unique=False,
            )
            batch_op.create_index(
                batch_op.f("outbox_message_hindered"),
                ["hindered", "aggregate_type", "aggregate_id", "id"],
                unique=False,
            )
        else:
            batch_op.create_index(
                "outbox_message_due",
                ["due_at", "id"],
                unique=False,
                postgresql_where=sa.text("status IN ('PENDING', 'PROCESSING')"),
                sqlite_where=sa.text("status IN ('PENDING', 'PROCESSING')"),
            )
            batch_op.create_index(
                "outbox_message_failed",
                ["id"],
                unique=False,
                postgresql_where=sa.text("status = 'FAILED'"),
                sqlite_where=sa.text("status = 'FAILED'"),
            )
            batch_op.create_index(
                "outbox_message_hindered",
                ["aggregate_type", "aggregate_id", "id"],
                unique=False,
                postgresql_where=sa.text(
                    "status NOT IN ('SENT', 'SKIPPED') AND (status <> 'PENDING' OR failures > 0 OR claim_token IS NOT NULL)"
                ),
                sqlite_where=sa.text(
                    "status NOT IN ('SENT', 'SKIPPED') AND (status <> 'PENDING' OR failures > 0 OR claim_token IS NOT NULL)"
                ),
            )
            batch_op.create_index(
                "outbox_message_unsent",
                ["aggregate_type", "aggregate_id", "id"],
                unique=False,
                postgresql_where=sa.text("status NOT IN ('SENT', 'SKIPPED')"),
                sqlite_where=sa.text("status NOT IN ('SENT', 'SKIPPED')"),
            )

        batch_op.create_index(
            "outbox_message_ended",
            ["sent_at"],
            unique=False,
            postgresql_where=sa.text("sent_at IS NOT NULL"),
            sqlite_where=sa.text("sent_at IS NOT NULL"),
        )

    op.create_table(
        "shop_order",
        sa.Column("id", sa.String(length=40), nullable=False),
        sa.Column("version", sa.Integer(), nullable=False),
        sa.Column("customer_id", sa.String(length=40), nullable=False),
        sa.Column("status", exact_text(50), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )
    with op.batch_alter_table("shop_order", schema=None) as batch_op:
        batch_op.create_index(
            batch_op.f("ix_shop_order_customer_id"), ["customer_id"], unique=False
        )

    op.create_table(
        "shop_order_line",
        sa.Column("id", sa.String(length=40), nullable=False),
        sa.Column("order_id", sa.String(length=40), nullable=False),
        sa.Column("number", sa.Integer(), nullable=False),
        sa.Column("sku", sa.String(length=40), nullable=False),
        sa.Column("quantity", sa.Integer(), nullable=False),
        sa.Column("unit_price", json_document(), nullable=False),
        sa.ForeignKeyConstraint(
            ["order_id"],
            ["shop_order.id"],
        ),
        sa.PrimaryKeyConstraint("id"),
    )
    with op.batch_alter_table("shop_order_line", schema=None) as batch_op:
        batch_op.create_index(batch_op.f("ix_shop_order_line_order_id"), ["order_id"], unique=False)


def downgrade() -> None:
    op.drop_table("shop_order_line")
    op.drop_table("shop_order")
    op.drop_table("outbox_message")
    op.drop_table("order_list")
    op.drop_table("inbox_watermark")
    op.drop_table("inbox_message")
