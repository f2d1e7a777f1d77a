"""Fills the service's tables by SQL, on PostgreSQL and MariaDB."""

import datetime as dt

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.durable.tables import hashed_key
from tests.adapters.sqlalchemy.size.service import WEEK, Base

BUSY_ORDER = "busy"  # has a third of the finished events; every other order has three
_MOMENT = dt.timedelta(milliseconds=10)


class _Series:
    """Generates the columns of rows that are numbered from 1, and end at a given age."""

    def __init__(self, connection, prefix, count, *, newest_age=dt.timedelta(), interval=_MOMENT):
        self._connection = connection
        is_postgresql = connection.dialect.name == "postgresql"
        source = f"generate_series(1, {count}) AS seq" if is_postgresql else f"seq_1_to_{count}"
        self._source = sa.text(source)
        self.number = sa.literal_column("seq", sa.Integer)
        self.message_id = sa.func.concat(f"{prefix}-", self.number)
        self.key = sa.func.md5(self.message_id)
        age = f"({newest_age.total_seconds()} + ({count} - seq) * {interval.total_seconds()})"
        self.time = sa.literal_column(
            f"now() - {age} * interval '1 second'"
            if is_postgresql
            else f"UTC_TIMESTAMP(6) - INTERVAL {age} SECOND"
        )

    def event(self, aggregate_id, event_type="size.order.paid"):
        payload = sa.func.concat(
            *('{"event_id":"', self.message_id, '","aggregate_id":"', aggregate_id),
            '","occurred_at":"2026-01-01T00:00:00+00:00","product":"teapot"}',
        )
        return {
            "message_id": self.message_id,
            "aggregate_type": "size.order",
            "aggregate_id": aggregate_id,
            "event_type": event_type,
            "event_version": 1,
            "payload": payload,
            "headers": "{}",
            "created_at": self.time,
        }

    def insert(self, table_name, values, **more_values):
        """Insert the rows. A required number that is not given is 0."""
        table = Base.metadata.tables[table_name]
        counters = {
            column.name: 0
            for column in table.c
            if isinstance(column.type, sa.Integer) and not (column.nullable or column.primary_key)
        }
        values = counters | values | more_values
        columns = [
            value if isinstance(value, sa.ColumnElement) else sa.literal(value, table.c[name].type)
            for name, value in values.items()
        ]
        rows = sa.select(*columns).select_from(self._source)
        self._connection.execute(table.insert().from_select(list(values), rows))


def add_finished(connection, prefix, count, **times):
    """Add sent events, with their deliveries."""
    rows = _Series(connection, prefix, count, **times)
    is_busy = rows.number % 3 == 0
    other_order = sa.func.concat(f"{prefix}-order-", rows.number - rows.number % 4)
    event = rows.event(sa.case((is_busy, BUSY_ORDER), else_=other_order))
    rows.insert("outbox_message", event, status="SENT", due_at=rows.time, sent_at=rows.time)
    busy_queue = hashed_key("shop", "billing", "size.order", BUSY_ORDER)
    rows.insert(
        "durable_delivery",
        event | _delivery("billing", "DONE", rows.time),
        payload=sa.null(),
        headers=sa.null(),
        queue_key=sa.case((is_busy, busy_queue), else_=sa.func.md5(other_order)),
    )


def add_sent(connection, prefix, count, **times):
    """Add events that were sent to a broker, and that no group has received."""
    rows = _Series(connection, prefix, count, **times)
    sent = {"status": "SENT", "due_at": rows.time, "sent_at": rows.time, "receipt": "1-0 on orders"}
    rows.insert("outbox_message", rows.event(rows.message_id, f"size.{prefix}"), **sent)


def add_archived(connection, count):
    rows = _Series(connection, "archived", count, newest_age=2 * WEEK)
    event = rows.event(rows.message_id)
    rows.insert("outbox_archive", event, id=-rows.number, status="SENT", sent_at=rows.time)


def add_completed_sagas(connection, count):
    rows = _Series(connection, "completed", count)
    rows.insert(
        "durable_saga",
        dict.fromkeys(["created_at", "updated_at", "status_at"], rows.time),
        owner_key=rows.key,
        outbox="outbox_message",
        saga_type="size.shipping",
        saga_key=rows.message_id,
        state_table="shippings",
        status="COMPLETED",
    )


def add_dead_letters(connection, count):
    rows = _Series(connection, "dead", count)
    event = rows.event(rows.message_id)
    rows.insert("outbox_message", event, status="FAILED", due_at=rows.time, last_error="rejected")


def add_unsent(connection, count):
    """Add events that have just been stored, as during an outage."""
    rows = _Series(connection, "unsent", count)
    now = dt.datetime.now(dt.UTC)
    event = rows.event(rows.key)
    rows.insert("outbox_message", event, status="PENDING", created_at=now, due_at=now + WEEK)


def add_waiting(connection, prefix, count):
    """Add work that is not due: delayed deliveries and timers."""
    rows = _Series(connection, prefix, count)
    later = dt.datetime.now(dt.UTC) + dt.timedelta(days=1)
    event = rows.event(rows.message_id, "size.order.shipped")
    delivery = event | _delivery("reviews", "PENDING", rows.time)
    rows.insert("durable_delivery", delivery, queue_key=rows.key, seq=0, due_at=later)
    queue = {name: delivery[name] for name in ("consumer_group", "subscriber", "event_type")}
    rows.insert("durable_queue", queue, queue_key=rows.key, tail=1, due_at=later)
    timer = {"owner_key": rows.key, "name": "reminder", "outbox": "outbox_message", "kind": "EVENT"}
    rows.insert("durable_timer", event | timer, due_at=later, fire_at=later)


def update_statistics(engine):
    """Do what the server would have done by now. Autovacuum's own reads would be counted."""
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        for name in Base.metadata.tables:
            if engine.name == "postgresql":
                connection.exec_driver_sql(f"ALTER TABLE {name} SET (autovacuum_enabled = off)")
                connection.exec_driver_sql(f"VACUUM ANALYZE {name}")
            else:
                connection.exec_driver_sql(f"ANALYZE TABLE {name}")


def _delivery(subscriber, status, time):
    return {
        "consumer_group": "shop",
        "subscriber": subscriber,
        "topic": "",
        "status": status,
        "due_at": time,
        "status_at": time,
    }
