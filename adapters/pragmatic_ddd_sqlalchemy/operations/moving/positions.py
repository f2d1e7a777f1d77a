"""Gives a group's stored positions to another group, or deletes them."""

from collections.abc import Collection

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.deliveries.positions import NO_READERS
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables, position_table
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable


@attrs.frozen
class PositionMove:
    """Works in the caller's transaction. The groups' consumers must have stopped.

    Attributes:
        tables: The durable tables.
        needs_table: Whether the application stores positions. Otherwise, it needs no grant.
    """

    tables: DurableTables
    needs_table: bool

    def topics(self, groups: Collection[str], connection: sa.Connection) -> list[str]:
        """Return the topics in which any of these groups has a position."""
        table = self._table
        if not self.needs_table and if_readable(table, connection) is None:
            return []
        query = sa.select(table.c.topic).where(self._positions_of(groups))
        return sorted(set(connection.scalars(query)))

    def transfer(self, source: str, target: str, connection: sa.Connection) -> None:
        """Move the positions with their gaps.

        They replace those of a target that was deployed too early, because it may have skipped
        events. The merged deliveries drop the events that it then reads again.
        """
        table = self._table
        if topics := self.topics([source], connection):
            of_target = sa.delete(table).filter_by(consumer_group=target)
            connection.execute(of_target.where(table.c.topic.in_(topics)))
            of_source = sa.update(table).where(self._positions_of([source]))
            connection.execute(of_source.values(consumer_group=target))

    def clear(self, groups: Collection[str], connection: sa.Connection) -> None:
        """Delete the groups' positions and gaps."""
        table = self._table
        if self.topics(groups, connection):
            connection.execute(sa.delete(table).where(self._positions_of(groups)))

    def _positions_of(self, groups: Collection[str]) -> sa.ColumnElement[bool]:
        """A retired topic has no position, and its row stays with the group that has read it."""
        columns = self._table.c
        return columns.consumer_group.in_(groups) & columns.readers.is_distinct_from(NO_READERS)

    @property
    def _table(self) -> sa.Table:
        return position_table(self.tables.deliveries.metadata, self.tables.deliveries.schema)
