"""Finds events that were sent to a broker, and have not reached the sender's own group yet."""

import datetime as dt
import time
from collections.abc import Collection

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time

_KEYS_PER_STATEMENT = 1000


@attrs.define(kw_only=True, eq=False)
class EventsInTransit:
    """Compares the sent rows with the deliveries, for the polls of one caller.

    Attributes:
        event_types: The events that the group receives from the topic to which they are sent.
        since: Earlier sends are ignored. A value of ``time.monotonic``.
        retention: The age at which a delivery may be purged, so that its absence proves nothing.
        missing: When each event without a delivery was sent, by its id.
    """

    outbox: sa.Table
    deliveries: sa.Table
    group: str
    event_types: Collection[str]
    since: float
    retention: dt.timedelta
    missing: dict[str, dt.datetime] = attrs.field(factory=dict, init=False)
    _arrived: set[str] = attrs.field(factory=set, init=False)

    def refresh(self, connection: sa.Connection) -> None:
        """Update ``missing``. The outbox is read again only when the known events have arrived."""
        now = database_time(connection, self.outbox)
        elapsed = dt.timedelta(seconds=time.monotonic() - self.since)
        earliest = now - min(elapsed, self.retention)
        self._drop_arrived(connection, earliest)
        if self.missing:
            return
        outbox = self.outbox.c
        query = sa.select(outbox.message_id, outbox.sent_at).where(
            outbox.sent_at.between(earliest, now),
            outbox.status == OutboxStatus.SENT.value,
            outbox.event_type.in_(self.event_types),
        )
        self.missing = {row.message_id: utc(row.sent_at) for row in connection.execute(query)}
        self._drop_arrived(connection, earliest)

    def _drop_arrived(self, connection: sa.Connection, earliest: dt.datetime) -> None:
        delivery = self.deliveries.c
        query = sa.select(delivery.message_id, delivery.consumer_group)
        message_ids = sorted(self.missing.keys() - self._arrived)
        for start in range(0, len(message_ids), _KEYS_PER_STATEMENT):
            is_listed = delivery.message_id.in_(message_ids[start : start + _KEYS_PER_STATEMENT])
            for row in connection.execute(query.where(is_listed)):
                if row.consumer_group == self.group:  # in SQL, it could select another index
                    self._arrived.add(row.message_id)
        self.missing = {
            message_id: sent_at
            for message_id, sent_at in self.missing.items()
            if message_id not in self._arrived and sent_at >= earliest
        }
