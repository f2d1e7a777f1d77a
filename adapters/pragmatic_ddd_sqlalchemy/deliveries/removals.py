"""The subscribers that an operator has removed, so that a rollback can declare them again.

Without this record, such a subscriber would look like the new name of one that came after it.
"""

import datetime as dt

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables, removal_table
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables, if_readable
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time

# As long as a rename reserves the former name. After that, the name counts as new again.
_REMEMBERED_FOR = dt.timedelta(days=30)


class Removals:
    """Reads and writes the records of one group, in the caller's transaction."""

    def __init__(self, tables: DurableTables, group: str) -> None:
        self._table = removal_table(tables.subscriptions.metadata, tables.subscriptions.schema)
        self._group = group

    def record(self, connection: sa.Connection, subscriber: str) -> None:
        """Record that a subscriber is removed now, unless the database is yet to be migrated."""
        table = self._table
        if not has_tables([table], connection):
            return
        key = {"consumer_group": self._group, "subscriber": subscriber}
        connection.execute(sa.delete(table).filter_by(**key))
        now = database_time(connection, table)
        connection.execute(sa.insert(table).values(**key, removed_at=now))

    def has_any(self, connection: sa.Connection) -> bool:
        """Return whether a subscriber has ever been removed, if the user may read the records."""
        table = if_readable(self._table, connection)
        if table is None:
            return False
        is_recorded = sa.exists().where(table.c.consumer_group == self._group)
        return bool(connection.scalar(sa.select(is_recorded)))

    def recent(self, connection: sa.Connection) -> set[str]:
        """Return the subscribers that a rollback may bring back, if the user may read them."""
        table = if_readable(self._table, connection)
        if table is None:
            return set()
        since = database_time(connection, table) - _REMEMBERED_FOR
        query = sa.select(table.c.subscriber).where(
            table.c.consumer_group == self._group, table.c.removed_at > since
        )
        return set(connection.scalars(query))
