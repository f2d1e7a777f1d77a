"""Finds the deliveries that wait for one saga instance.

A delivery does not store its instance. An application computes it with the saga's key function.
Without one, a delivery counts if its aggregate id or a string in its payload is the key.
"""

import datetime as dt
import json
from collections.abc import Callable

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_sqlalchemy.deliveries.selection import by_status
from pragmatic_ddd_sqlalchemy.durable.rows import (
    DeliveryId,
    DeliveryMessage,
    StoredTime,
    delivered_message,
)
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows, column_names
from pragmatic_ddd_sqlalchemy.rows import utc

MAX_DECODED = 500


@attrs.frozen(kw_only=True)
class QueuedSagaEvent:
    """A PENDING delivery, whose subscriber has the saga's name."""

    group: str
    message_id: str
    event_type: str
    created_at: dt.datetime


class _PendingDelivery(DeliveryId, DeliveryMessage):
    consumer_group: str
    created_at: StoredTime


@attrs.frozen(kw_only=True)
class SagaQueue:
    """The pending deliveries of one instance.

    Attributes:
        groups: The groups that have the saga.
        key_of: Returns the key of a message's instance, if the application is known.
    """

    deliveries: sa.Table
    groups: list[str]
    name: str
    key: str
    key_of: Callable[[OutboxMessage], str] | None

    def candidates(self, connection: sa.Connection) -> list[_PendingDelivery]:
        """Return those that mention the key, and with a key function also the oldest others."""
        columns = self.deliveries.c
        pending = by_status(
            self.deliveries, [DeliveryStatus.PENDING], *columns[column_names(_PendingDelivery)]
        )
        pending = pending.where(
            columns.consumer_group.in_(self.groups), columns.subscriber == self.name
        )
        pending = pending.order_by(columns.status_at).limit(MAX_DECODED)
        queries = [pending.where(self._mentions_key())]
        if self.key_of is not None:
            queries.append(pending)
        rows = {
            row["id"]: row
            for query in queries
            for row in as_rows(_PendingDelivery, connection.execute(query))
        }
        return [rows[row_id] for row_id in sorted(rows)]

    def events_among(self, candidates: list[_PendingDelivery]) -> tuple[QueuedSagaEvent, ...]:
        """Return the instance's events. It calls the user's code, so it needs no transaction."""
        return tuple(
            QueuedSagaEvent(
                group=row["consumer_group"],
                message_id=row["message_id"],
                event_type=row["event_type"],
                created_at=utc(row["created_at"]),
            )
            for row in candidates
            if self._is_own(row)
        )

    def _mentions_key(self) -> sa.ColumnElement[bool]:
        columns = self.deliveries.c
        quoted = json.dumps(self.key, ensure_ascii=False)
        # A key function can also reject the other matches of a number without quotes.
        text = quoted if self.key_of is None else quoted[1:-1]
        return (columns.aggregate_id == self.key) | columns.payload.contains(text, autoescape=True)

    def _is_own(self, row: _PendingDelivery) -> bool:
        if self.key_of is None:
            return True
        try:
            return self.key_of(delivered_message(row)) == self.key
        except Exception:  # noqa: BLE001  # the delivery's own attempt reports it
            return row["aggregate_id"] == self.key
