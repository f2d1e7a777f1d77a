"""Searches the deliveries of all subscribers at once."""

import itertools
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple, TypedDict

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.deliveries.selection import by_status
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryRow
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.subscriber_operations import (
    DeliveryEntry,
    SubscriberOperations,
    entry_of,
)
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows, column_names
from pragmatic_ddd_sqlalchemy.rows import distinct_keys
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables

_IDS_PER_STATEMENT = 500


class Owner(NamedTuple):
    """A subscriber."""

    group: str
    name: str


class DeliveryKey(TypedDict):
    """Identifies a delivery, and has its status."""

    id: int
    consumer_group: str
    subscriber: str
    message_id: str
    status: str


@attrs.frozen
class DeliverySearch:
    """Finds deliveries. A database without the tables has none.

    Attributes:
        subscribers: The tables, and the group, if the search is limited to one.
        name: The subscriber, if it is limited to one.
    """

    subscribers: SubscriberOperations
    name: str | None = None

    def count_dead_letters(self) -> int:
        """Return the number of FAILED deliveries."""
        count = sa.func.count().label("total")
        query = self._select(MessageFilter(), [DeliveryStatus.FAILED], count)
        return sum(row["total"] for row in self._read(dict, query))

    def matching(self, where: MessageFilter, statuses: Collection[str]) -> list[DeliveryKey]:
        """Return the matching deliveries in these statuses, oldest first."""
        query = self._select(where, statuses, *self._table.c[column_names(DeliveryKey)])
        return self._read(DeliveryKey, query.order_by(self._table.c.id + 0))

    def of_messages(self, message_ids: Iterable[str]) -> list[DeliveryKey]:
        """Return the deliveries of these messages, in any status."""
        columns = self._table.c
        query = sa.select(*columns[column_names(DeliveryKey)])
        parts = itertools.batched(distinct_keys(message_ids), _IDS_PER_STATEMENT, strict=False)
        # The scope is applied afterwards, so that the planner can only use the index of the ids.
        return [
            row
            for ids in parts
            for row in self._read(DeliveryKey, query.where(columns.message_id.in_(ids)))
            if self.subscribers.group in (None, row["consumer_group"])
            and self.name in (None, row["subscriber"])
        ]

    def page(
        self,
        where: MessageFilter,
        statuses: Collection[str],
        *,
        limit: int,
        after_id: int | None,
        newest_first: bool,
        only_absent_from_outbox: bool,
    ) -> list[tuple[Owner, DeliveryEntry]]:
        """Return up to ``limit`` matching deliveries in the order of their row ids."""
        columns = self._table.c
        query = self._select(where, statuses, columns.id)
        if after_id is not None:
            query = query.where(columns.id < after_id if newest_first else columns.id > after_id)
        if only_absent_from_outbox:
            outbox = self.subscribers.store.table
            query = query.where(~sa.exists().where(outbox.c.message_id == columns.message_id))
        by_index = DeliveryStatus.DONE not in statuses
        # Without "+ 0", the planner may look for unfinished rows along the primary key.
        order = columns.id + 0 if by_index else columns.id
        query = query.order_by(order.desc() if newest_first else order).limit(limit)
        ids = [row["id"] for row in self._read(dict, query, by_index=by_index)]
        if not ids:
            return []
        rows = self._read(DeliveryRow, sa.select(self._table).where(columns.id.in_(ids)))
        rows.sort(key=lambda row: row["id"], reverse=newest_first)
        return [(Owner(row["consumer_group"], row["subscriber"]), entry_of(row)) for row in rows]

    @property
    def _table(self) -> sa.Table:
        return self.subscribers.tables.deliveries

    def _select(
        self, where: MessageFilter, statuses: Collection[str], *columns: sa.ColumnElement[Any]
    ) -> sa.Select[Any]:
        conditions = FilterSql(self._table, self.subscribers.store.engine.dialect).conditions(where)
        scope = {"consumer_group": self.subscribers.group, "subscriber": self.name}
        query = by_status(self._table, statuses, *columns)
        if self.name is None and DeliveryStatus.DONE in statuses:
            # That is nearly every row, so the primary key fills a page sooner than the index.
            query = sa.select(*columns).where(self._table.c.status.in_(list(map(str, statuses))))
        return query.where(
            *(self._table.c[name] == value for name, value in scope.items() if value is not None),
            *conditions,
        )

    def _read[RowT: Mapping[str, object]](
        self, row_type: type[RowT], query: sa.Select[Any], *, by_index: bool = False
    ) -> list[RowT]:
        def read(connection: sa.Connection) -> list[RowT]:
            if not has_tables([self._table], connection):
                return []
            if by_index:  # with a large backlog, the planner would scan the finished rows too
                backend_of(connection.dialect).operations.prefer_indexes(connection)
            return as_rows(row_type, connection.execute(query))

        return self.subscribers.store.internals.transactions.read(read)
