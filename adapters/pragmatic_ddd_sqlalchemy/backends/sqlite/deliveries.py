"""SQLite's part of the general path for deliveries."""

import datetime as dt

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.deliveries import (
    COMPLETED_COLUMNS,
    DONE,
    FENCE,
    HAS_LATER_VERSION,
    INSERT_TURN,
    IS_LISTED,
    IDeliverySql,
    IWrites,
)
from pragmatic_ddd_sqlalchemy.backends.sqlite.syntax import SqliteSyntax
from pragmatic_ddd_sqlalchemy.durable.tables import QUEUE_INDEX


class SqliteDeliverySql(IDeliverySql):
    """The delivery statements for SQLite, where a write transaction has the database to itself."""

    has_later_version = HAS_LATER_VERSION.replace("{index}", f"INDEXED BY {QUEUE_INDEX}")
    session_name = "'main'"
    reads_current_rows = "TRUE"  # a transaction with an old snapshot cannot write
    lock_last_turn = INSERT_TURN + "ON CONFLICT DO NOTHING"

    def complete_batch(self, deliveries: sa.Table) -> str:
        batch = SqliteSyntax().batch(deliveries, COMPLETED_COLUMNS)
        return (
            f"UPDATE {{table}} {DONE} WHERE id IN (SELECT b.id FROM {batch}) "
            f"AND {IS_LISTED.format(batch)} AND {FENCE}"
        )

    def writes(self, lease: dt.timedelta) -> IWrites:
        return _Writes()


class _Writes(IWrites):
    """Write transactions without an idle limit, because SQLite has no server to enforce one."""
