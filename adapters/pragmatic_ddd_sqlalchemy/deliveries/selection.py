"""Selects the deliveries of one subscriber by their status."""

from collections.abc import Collection
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.backends.selection import force_index
from pragmatic_ddd_sqlalchemy.durable.tables import STATUS_INDEX, DurableTables

BLOCKING = (DeliveryStatus.FAILED, DeliveryStatus.RETRYING)
UNFINISHED = (*BLOCKING, DeliveryStatus.PENDING)
FINISHED = (DeliveryStatus.DONE, DeliveryStatus.SKIPPED)


@attrs.frozen
class SubscriberSql:
    """Builds queries on the rows of one subscriber."""

    tables: DurableTables
    group: str
    name: str

    def owns(self, table: sa.Table) -> sa.ColumnElement[bool]:
        """Return the condition for its rows in any of the tables."""
        return (table.c.consumer_group == self.group) & (table.c.subscriber == self.name)

    def select(
        self, statuses: Collection[str], *columns: sa.ColumnElement[Any]
    ) -> "sa.Select[Any]":
        """Return a query for columns of its deliveries in these statuses."""
        table = self.tables.deliveries
        return by_status(table, statuses, *columns).where(self.owns(table))


def by_status(
    table: sa.Table, statuses: Collection[str], *columns: sa.ColumnElement[Any]
) -> "sa.Select[Any]":
    """Return a query for columns of the deliveries in these statuses."""
    query = sa.select(*columns).where(table.c.status.in_(sorted(map(str, statuses))))
    return force_index(query, table, STATUS_INDEX)
