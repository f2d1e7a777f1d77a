"""Purges a group's finished deliveries by each subscriber's progress, if it stores no position.

Its broker may repeat messages after a pause of any length, and only the deliveries show that they
are duplicates. So a delivery is purged only when its subscriber has finished one that arrived half
a retention later. That one must be half a retention old itself, because another partition may still
be repeating old events.
"""

import datetime as dt
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.backends.selection import force_index
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryId
from pragmatic_ddd_sqlalchemy.durable.tables import STATUS_INDEX
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql

# More than one, because the last may be a replayed dead letter that arrived long before.
_SAMPLED_DELIVERIES = 10
_BLANK = dict.fromkeys(("payload", "headers", "last_error", "traceback", "saga_key"))


@attrs.define(eq=False)
class Progress:
    """Follows the subscribers of one group."""

    deliveries: sa.Table
    # Spares each purge the skipped deliveries that an earlier one has blanked.
    _blank_until: dt.datetime | None = attrs.field(default=None, init=False)

    def purgeable(
        self, connection: sa.Connection, group: Group, retention: dt.timedelta, limit: int
    ) -> list[DeliveryId]:
        """Return finished deliveries that their subscribers have left behind, without a lock."""
        rows: list[DeliveryId] = []
        for subscriber in group.subscribers:
            done = self._finished(group, subscriber, DeliveryStatus.DONE, group.now - retention / 2)
            if (arrived_at := self._last_arrival(connection, done)) is None:
                continue
            for status in (DeliveryStatus.DONE, DeliveryStatus.SKIPPED):
                old = self._finished(group, subscriber, status, arrived_at - retention / 2)
                old = old.order_by(self.deliveries.c.status_at).limit(limit - len(rows))
                rows += as_rows(DeliveryId, connection.execute(old))
                if len(rows) == limit:
                    return rows
        return rows

    def blank_skipped(
        self, connection: sa.Connection, group: Group, retention: dt.timedelta, limit: int
    ) -> int:
        """Remove the contents of old skipped deliveries, which a handled one loses at once."""
        columns = self.deliveries.c
        until = group.now - retention
        query = sa.select(columns.id).where(
            columns.status == DeliveryStatus.SKIPPED.value,
            columns.consumer_group == group.name,
            columns.subscriber.in_(group.subscribers),
            columns.status_at <= until,
            columns.payload.is_not(None) | columns.last_error.is_not(None),
        )
        if self._blank_until is not None:
            query = query.where(columns.status_at > self._blank_until)
        query = force_index(query, self.deliveries, STATUS_INDEX).limit(limit)
        if not (ids := sorted(connection.scalars(query))):
            self._blank_until = until
            return 0
        blank = BatchSql(self.deliveries).update(" ".join(_BLANK))
        has_changed = blank.execute(connection, [{"id": row_id, **_BLANK} for row_id in ids])
        return len(ids) if has_changed else 0

    def _last_arrival(self, connection: sa.Connection, done: sa.Select[Any]) -> dt.datetime | None:
        columns = self.deliveries.c
        latest = done.with_only_columns(columns.created_at).order_by(columns.status_at.desc())
        return max(map(utc, connection.scalars(latest.limit(_SAMPLED_DELIVERIES))), default=None)

    def _finished(
        self, group: Group, subscriber: str, status: DeliveryStatus, until: dt.datetime
    ) -> sa.Select[Any]:
        columns = self.deliveries.c
        query = sa.select(columns.id).where(
            columns.status == status.value,
            columns.consumer_group == group.name,
            columns.subscriber == subscriber,
            columns.status_at <= until,
        )
        return force_index(query, self.deliveries, STATUS_INDEX)
