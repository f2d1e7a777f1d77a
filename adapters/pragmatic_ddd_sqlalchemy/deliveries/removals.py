"""The subscriptions that an operator has removed, so that a rollback can declare them again.

Without this record, such a subscription would look like the new name of one that came after it.
"""

import datetime as dt
from collections.abc import Iterable

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables, removal_table
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables, if_readable
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time

# As long as a rename reserves the former name. After that, the subscription counts as new again.
_REMEMBERED_FOR = dt.timedelta(days=30)


def removed_names(tables: DurableTables, connection: sa.Connection) -> set[str] | None:
    """Return the names that may be those of jobs whose subscription any group has removed.

    Returns ``None`` if the tables are missing, or the user may not read them.
    """
    subscriptions = tables.subscriptions
    removals = removal_table(subscriptions.metadata, subscriptions.schema)
    if any(if_readable(table, connection) is None for table in (removals, subscriptions)):
        return None
    events = sa.select(subscriptions.c.event_type).where(subscriptions.c.is_job == 0)
    removed = set(connection.scalars(sa.select(removals.c.event_type)))
    return removed.difference(connection.scalars(events))


class Removals:
    """Reads and writes the records of one group, in the caller's transaction."""

    def __init__(self, tables: DurableTables, group: str) -> None:
        self._table = removal_table(tables.subscriptions.metadata, tables.subscriptions.schema)
        self._group = group

    def record(self, connection: sa.Connection, subscriber: str, events: Iterable[str]) -> None:
        """Record that subscriptions are removed now, unless the database is yet to be migrated."""
        table = self._table
        if not has_tables([table], connection):
            return
        now = database_time(connection, table)
        for event_type in sorted(events):
            key = {
                "consumer_group": self._group,
                "subscriber": subscriber,
                "event_type": event_type,
            }
            connection.execute(sa.delete(table).filter_by(**key))
            connection.execute(sa.insert(table).values(**key, removed_at=now))

    def has_any(self, connection: sa.Connection) -> bool:
        """Return whether a subscriber has ever been removed, if the user may read the records."""
        table = if_readable(self._table, connection)
        if table is None:
            return False
        is_recorded = sa.exists().where(table.c.consumer_group == self._group)
        return bool(connection.scalar(sa.select(is_recorded)))

    def recent(self, connection: sa.Connection) -> set[tuple[str, str]]:
        """Return the subscriptions that a rollback may bring back, if the user may read them."""
        table = if_readable(self._table, connection)
        if table is None:
            return set()
        since = database_time(connection, table) - _REMEMBERED_FOR
        query = sa.select(table.c.subscriber, table.c.event_type).where(
            table.c.consumer_group == self._group, table.c.removed_at > since
        )
        return {(row.subscriber, row.event_type) for row in connection.execute(query)}
