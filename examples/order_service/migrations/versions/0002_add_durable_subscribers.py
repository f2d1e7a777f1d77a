"""Add durable subscribers."""

import sqlalchemy as sa
from alembic import op
from sqlalchemy.dialects import mysql

revision = "0002"
down_revision = "0001"

LONG_TEXT = sa.Text().with_variant(
    mysql.LONGTEXT(charset="utf8mb4", collation="utf8mb4_bin"), "mariadb", "mysql"
)
INSTANT = sa.DateTime(timezone=True).with_variant(mysql.DATETIME(fsp=6), "mariadb", "mysql")


def text(length: int) -> sa.Text:
    varchar = mysql.VARCHAR(length, charset="utf8mb4", collation="utf8mb4_bin")
    return sa.Text().with_variant(varchar, "mariadb", "mysql")


def upgrade() -> None:
    op.create_table(
        "durable_delivery",
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), nullable=False),
        sa.Column("consumer_group", text(200), nullable=False),
        sa.Column("subscriber", text(200), nullable=False),
        sa.Column("message_id", text(200), nullable=False),
        sa.Column("aggregate_type", text(200), nullable=False),
        sa.Column("aggregate_id", text(200), nullable=False),
        sa.Column("aggregate_version", sa.BigInteger(), nullable=True),
        sa.Column("event_type", text(200), nullable=False),
        sa.Column("event_index", sa.Integer(), nullable=False),
        sa.Column("event_version", sa.Integer(), nullable=False),
        sa.Column("payload", LONG_TEXT, nullable=True),
        sa.Column("headers", LONG_TEXT, nullable=True),
        sa.Column("topic", LONG_TEXT, nullable=False),
        sa.Column("queue_key", text(32), nullable=False),
        sa.Column("seq", sa.BigInteger(), nullable=True),
        sa.Column("status", text(16), nullable=False),
        sa.Column("attempts", sa.Integer(), nullable=False),
        sa.Column("failures", sa.Integer(), nullable=False),
        sa.Column("takeovers", sa.Integer(), nullable=False),
        sa.Column("is_started", sa.Integer(), nullable=False),
        sa.Column("last_error", text(4000), nullable=True),
        sa.Column("traceback", LONG_TEXT, nullable=True),
        sa.Column("created_at", INSTANT, nullable=False),
        sa.Column("due_at", INSTANT, nullable=False),
        sa.Column("status_at", INSTANT, nullable=False),
        sa.PrimaryKeyConstraint("id"),
        info={"pragmatic_ddd.ddl": "durable_ddl"},
        mariadb_charset="utf8mb4",
        mariadb_collate="utf8mb4_bin",
        mariadb_engine="InnoDB",
        mysql_charset="utf8mb4",
        mysql_collate="utf8mb4_bin",
        mysql_engine="InnoDB",
        sqlite_autoincrement=True,
    )
    with op.batch_alter_table("durable_delivery", schema=None) as batch_op:
        batch_op.create_index(
            batch_op.f("durable_delivery_message"),
            ["message_id", "consumer_group", "subscriber"],
            unique=True,
        )
        batch_op.create_index(
            batch_op.f("durable_delivery_queue"), ["queue_key", "seq"], unique=False
        )
        batch_op.create_index(
            batch_op.f("durable_delivery_status"),
            ["status", "consumer_group", "subscriber", "status_at"],
            unique=False,
        )

    op.create_table(
        "durable_queue",
        sa.Column("queue_key", text(32), nullable=False),
        sa.Column("consumer_group", text(200), nullable=False),
        sa.Column("subscriber", text(200), nullable=False),
        sa.Column("event_type", text(200), nullable=False),
        sa.Column("head", sa.BigInteger(), nullable=False),
        sa.Column("tail", sa.BigInteger(), nullable=False),
        sa.Column("claimed", sa.Integer(), nullable=False),
        sa.Column("claim_token", text(64), nullable=True),
        sa.Column("due_at", INSTANT, nullable=True),
        sa.PrimaryKeyConstraint("queue_key"),
        info={"pragmatic_ddd.ddl": "durable_ddl"},
        mariadb_charset="utf8mb4",
        mariadb_collate="utf8mb4_bin",
        mariadb_engine="InnoDB",
        mysql_charset="utf8mb4",
        mysql_collate="utf8mb4_bin",
        mysql_engine="InnoDB",
    )
    with op.batch_alter_table("durable_queue", schema=None) as batch_op:
        batch_op.create_index(
            batch_op.f("durable_queue_due"),
            ["consumer_group", "subscriber", "due_at"],
            unique=False,
        )

    op.create_table(
        "durable_subscription",
        sa.Column("consumer_group", text(200), nullable=False),
        sa.Column("subscriber", text(200), nullable=False),
        sa.Column("event_type", text(200), nullable=False),
        sa.Column("delay_ms", sa.BigInteger(), nullable=False),
        sa.Column("is_ordered", sa.Integer(), nullable=False),
        sa.Column("is_paused", sa.Integer(), nullable=False),
        sa.Column("depends_on", LONG_TEXT, nullable=False),
        sa.Column("probe_at", INSTANT, nullable=True),
        sa.Column("pause_error", text(4000), nullable=True),
        sa.Column("served_at", INSTANT, nullable=False),
        sa.PrimaryKeyConstraint("consumer_group", "subscriber", "event_type"),
        info={"pragmatic_ddd.ddl": "durable_ddl"},
        mariadb_charset="utf8mb4",
        mariadb_collate="utf8mb4_bin",
        mariadb_engine="InnoDB",
        mysql_charset="utf8mb4",
        mysql_collate="utf8mb4_bin",
        mysql_engine="InnoDB",
    )


def downgrade() -> None:
    op.drop_table("durable_subscription")
    op.drop_table("durable_queue")
    op.drop_table("durable_delivery")
