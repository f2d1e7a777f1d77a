"""Makes the outbox and the durable tables look as if time had passed."""

from pragmatic_ddd_sqlalchemy.tables import outbox_message
from tests.support.databases import age_rows
from tests.support.durable.service import TABLES

_TIMES = {
    outbox_message: ("created_at", "due_at", "sent_at"),
    TABLES.subscriptions: ("served_at",),
    TABLES.deliveries: ("created_at", "due_at", "status_at"),
    TABLES.queues: ("due_at",),
}


def age_tables(engine, duration):
    with engine.begin() as connection:
        for table, columns in _TIMES.items():
            age_rows(connection, table, columns, duration)
