"""Finds a message and its neighbors for the console and ``show``, without scanning the outbox."""

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.outbox_message import OutboxEntry, OutboxStatus
from pragmatic_ddd_sqlalchemy.operations import aggregate_index
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.outbox_operations import MessageDetail, OutboxOperations
from pragmatic_ddd_sqlalchemy.rows import ENTRY_COLUMNS, entry_of

PARTIAL_TIMELINE = (
    "The timeline lists only nearby sent events, because the outbox has no index on aggregate_id. "
    "To add it, see pragmatic-ddd doctor."
)

_UNSENT = (OutboxStatus.PENDING, OutboxStatus.PROCESSING, OutboxStatus.FAILED)


@attrs.frozen(kw_only=True)
class PartialMessageDetail(MessageDetail):
    """Its timeline may lack SENT and SKIPPED messages that are far from it in the outbox."""


def message_with_neighbors(
    operations: OutboxOperations, message_id: str, *, context: int = 10
) -> MessageDetail | None:
    """Like ``OutboxOperations.message``, but return a partial result instead of scanning."""
    table = operations.store.table
    read = operations.store.internals.transactions.read
    if not read(lambda connection: aggregate_index.needs_aggregate_index(table, connection)):
        return operations.message(message_id, context=context)
    entry = operations.store.find(message_id)
    if entry is None:
        return None
    return read(lambda connection: _search_nearby(table, entry, context, connection))


def _search_nearby(
    table: sa.Table, entry: OutboxEntry, context: int, connection: sa.Connection
) -> PartialMessageDetail:
    sql = FilterSql(table, connection.dialect)
    row_id = table.c.id
    of_aggregate = MessageFilter(
        aggregate_type=entry.message.aggregate_type, aggregate_id=entry.message.aggregate_id
    )
    nearby = sql.select(of_aggregate, *table.c[ENTRY_COLUMNS])
    distance = aggregate_index.NEARBY_IDS
    nearby = nearby.where(row_id.between(entry.id - distance, entry.id + distance))
    # These have an index by aggregate, and explain what blocks the message or waits for it.
    unsent = sql.select(attrs.evolve(of_aggregate, statuses=_UNSENT), *table.c[ENTRY_COLUMNS])

    def nearest(side: sa.ColumnElement[bool], order: sa.ColumnElement[int]) -> list[OutboxEntry]:
        found = {
            row.id: entry_of(row)
            for query in (nearby, unsent)
            for row in connection.execute(query.where(side).order_by(order).limit(context))
        }
        return sorted(found.values(), key=lambda other: abs(other.id - entry.id))[:context]

    earlier = nearest(row_id < entry.id, row_id.desc())
    later = nearest(row_id > entry.id, row_id.asc())
    return PartialMessageDetail(entry=entry, timeline=(*reversed(earlier), entry, *later))
