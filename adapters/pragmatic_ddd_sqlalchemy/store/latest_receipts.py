"""Reads the receipts of the rows that were sent last, through the index on ``sent_at``."""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time


def read_latest_receipts(connection: sa.Connection, table: sa.Table, limit: int) -> list[str]:
    """Return the receipts of at most ``limit`` rows, newest first."""
    # Rows that wait for a connector have a time in the future.
    has_ended = table.c.sent_at <= database_time(connection, table)
    query = sa.select(table.c.receipt).where(has_ended).order_by(table.c.sent_at.desc())
    return [receipt for receipt in connection.scalars(query.limit(limit)) if receipt]
