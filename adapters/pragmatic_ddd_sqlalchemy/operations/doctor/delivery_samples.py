"""Selects the unfinished deliveries that ``doctor`` decodes, in two scans for each subscriber."""

from collections.abc import Collection, Sequence
from typing import TypedDict

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED, SubscriberSql
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryMessage
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows, column_names

SAMPLE_SIZE = 1000

# The ids of subscribers alternate, so every nth id could miss one subscriber entirely.
_HASH_MODULUS = 1_000_003
_HASH_MULTIPLIER = 618_034


class _Totals(TypedDict):
    event_type: str
    event_version: int
    status: str
    total: int
    first_id: int
    last_id: int


@attrs.frozen(kw_only=True)
class DeliverySample:
    """Deliveries of one subscriber, event name, version and status.

    Attributes:
        total: The number of such deliveries.
        ids: All of their ids, or about ``SAMPLE_SIZE`` including the oldest and the newest.
    """

    subscriber: SubscriberSql
    event_type: str
    event_version: int
    status: DeliveryStatus
    total: int
    ids: list[int] = attrs.Factory(list)

    @property
    def is_complete(self) -> bool:
        """Whether no delivery was left out."""
        return self.total <= SAMPLE_SIZE


def sample_deliveries(
    subscriber: SubscriberSql, event_types: Collection[str], connection: sa.Connection
) -> list[DeliverySample]:
    """Return the samples of a subscriber's unfinished deliveries with these event names."""
    table = subscriber.tables.deliveries
    key = table.c.event_type, table.c.event_version, table.c.status
    query = subscriber.select(
        UNFINISHED,
        *key,
        sa.func.count().label("total"),
        sa.func.min(table.c.id).label("first_id"),
        sa.func.max(table.c.id).label("last_id"),
    )
    query = query.where(table.c.event_type.in_(event_types)).group_by(*key).order_by(*key)
    rows = as_rows(_Totals, connection.execute(query))
    if not rows:
        return []
    samples = {
        (row["event_type"], row["event_version"], row["status"]): DeliverySample(
            subscriber=subscriber,
            event_type=row["event_type"],
            event_version=row["event_version"],
            status=DeliveryStatus(row["status"]),
            total=row["total"],
        )
        for row in rows
    }
    is_sampled = sa.or_(*(_is_sampled(table, row) for row in rows))
    sampled = subscriber.select(UNFINISHED, table.c.id, *key).where(is_sampled)
    for row_id, event_type, version, status in connection.execute(sampled):
        samples[event_type, version, status].ids.append(row_id)
    return list(samples.values())


def unfinished_messages(
    table: sa.Table, ids: Sequence[int], connection: sa.Connection
) -> list[DeliveryMessage]:
    """Return the messages of the deliveries that have not finished since they were sampled."""
    query = sa.select(*table.c[column_names(DeliveryMessage)])
    query = query.where(table.c.id.in_(ids), table.c.seq.is_not(None))
    return as_rows(DeliveryMessage, connection.execute(query))


def _is_sampled(table: sa.Table, totals: _Totals) -> sa.ColumnElement[bool]:
    # Without "+ 0", the planner may read along the primary key, past finished rows.
    row_id = table.c.id + 0
    hashed_id = ((row_id % _HASH_MODULUS) * _HASH_MULTIPLIER) % _HASH_MODULUS
    threshold = _HASH_MODULUS * SAMPLE_SIZE // totals["total"]
    return sa.and_(
        table.c.event_type == totals["event_type"],
        table.c.event_version == totals["event_version"],
        table.c.status == totals["status"],
        row_id <= totals["last_id"],
        (hashed_id < threshold) | row_id.in_([totals["first_id"], totals["last_id"]]),
    )
