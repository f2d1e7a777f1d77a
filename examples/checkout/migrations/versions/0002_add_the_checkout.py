"""Add the checkout, and the tables of durable subscribers, timers and sagas."""

import sqlalchemy as sa
from alembic import op

import pragmatic_ddd_sqlalchemy.column_types
from examples.checkout.migrations.columns import INNODB, INSTANT, LONG_TEXT, text

revision = "0002"
down_revision = "0001"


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
        sa.Column("saga_key", text(200), nullable=True),
        sa.Column("created_at", INSTANT, nullable=False),
        sa.Column("due_at", INSTANT, nullable=False),
        sa.Column("status_at", INSTANT, nullable=False),
        sa.PrimaryKeyConstraint("id"),
        info={"pragmatic_ddd.ddl": "durable_ddl"},
        **INNODB,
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
        **INNODB,
    )
    with op.batch_alter_table("durable_queue", schema=None) as batch_op:
        batch_op.create_index(
            batch_op.f("durable_queue_due"),
            ["consumer_group", "subscriber", "due_at"],
            unique=False,
        )

    op.create_table(
        "durable_saga",
        sa.Column("owner_key", text(32), nullable=False),
        sa.Column("outbox", text(200), nullable=False),
        sa.Column("saga_type", text(200), nullable=False),
        sa.Column("saga_key", text(200), nullable=False),
        sa.Column("state_table", text(200), nullable=False),
        sa.Column("state_schema", text(200), nullable=True),
        sa.Column("status", text(16), nullable=False),
        sa.Column("correlation_id", LONG_TEXT, nullable=True),
        sa.Column("handled", sa.BigInteger(), nullable=False),
        sa.Column("ignored", sa.BigInteger(), nullable=False),
        sa.Column("early", sa.BigInteger(), nullable=False),
        sa.Column("created_at", INSTANT, nullable=False),
        sa.Column("updated_at", INSTANT, nullable=False),
        sa.Column("status_at", INSTANT, nullable=False),
        sa.PrimaryKeyConstraint("owner_key"),
        info={"pragmatic_ddd.ddl": "durable_ddl"},
        **INNODB,
    )
    with op.batch_alter_table("durable_saga", schema=None) as batch_op:
        batch_op.create_index(
            batch_op.f("durable_saga_status"),
            ["outbox", "saga_type", "status", "status_at"],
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
        **INNODB,
    )
    op.create_table(
        "durable_timer",
        sa.Column("owner_key", text(32), nullable=False),
        sa.Column("name", text(200), nullable=False),
        sa.Column("outbox", text(200), nullable=False),
        sa.Column("kind", text(16), nullable=False),
        sa.Column("message_id", text(200), nullable=False),
        sa.Column("aggregate_type", text(200), nullable=False),
        sa.Column("aggregate_id", text(200), nullable=False),
        sa.Column("event_type", text(200), nullable=False),
        sa.Column("event_version", sa.Integer(), nullable=True),
        sa.Column("payload", LONG_TEXT, nullable=True),
        sa.Column("headers", LONG_TEXT, nullable=True),
        sa.Column("cron", LONG_TEXT, nullable=True),
        sa.Column("timezone", LONG_TEXT, nullable=True),
        sa.Column("last_error", text(4000), nullable=True),
        sa.Column("created_at", INSTANT, nullable=False),
        sa.Column("due_at", INSTANT, nullable=False),
        sa.Column("fire_at", INSTANT, nullable=True),
        sa.PrimaryKeyConstraint("owner_key", "name"),
        info={"pragmatic_ddd.ddl": "durable_ddl"},
        **INNODB,
    )
    with op.batch_alter_table("durable_timer", schema=None) as batch_op:
        batch_op.create_index(batch_op.f("durable_timer_due"), ["kind", "fire_at"], unique=False)
        batch_op.create_index(batch_op.f("durable_timer_message"), ["message_id"], unique=False)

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
        sa.Column("status", pragmatic_ddd_sqlalchemy.column_types.exact_text(50), nullable=False),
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
    op.drop_table("durable_timer")
    op.drop_table("durable_subscription")
    op.drop_table("durable_saga")
    op.drop_table("durable_queue")
    op.drop_table("durable_delivery")
