"""Whether events wait for a subscriber's rate limit.

The database holds only the last turn, and not the limit, so this is inferred from the queues.
"""

import datetime as dt
import functools

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.rows import utc

# Workers that take no turn for longer are busy with their handlers, or no longer have a limit.
_RECENT_TURN = dt.timedelta(seconds=2)


def last_turns(
    connection: sa.Connection, rate_limits: sa.Table, group: str
) -> dict[str, dt.datetime]:
    """Return the last booked turn of each subscriber of a group that has had a rate limit."""
    columns = rate_limits.c
    query = sa.select(columns.subscriber, columns.last_turn_at)
    rows = connection.execute(query.where(columns.consumer_group == group))
    return {row.subscriber: utc(row.last_turn_at) for row in rows}


def is_waiting_for_turn(
    connection: sa.Connection,
    tables: DurableTables,
    group: Group,
    subscriber: str,
    last_turn: dt.datetime,
) -> bool:
    """Return whether events are due, while the workers either take turns or are idle."""
    queue = tables.queues.c
    delivery = tables.deliveries.c
    now = backend_of(connection.dialect).operations.comparable_time(group.now)

    def has_row(table: sa.Table, *conditions: sa.ColumnElement[bool]) -> bool:
        query = sa.select(table.c.queue_key).where(
            table.c.consumer_group == group.name, table.c.subscriber == subscriber, *conditions
        )
        return connection.scalar(query.limit(1)) is not None

    has_queue = functools.partial(has_row, tables.queues)
    has_delivery = functools.partial(has_row, tables.deliveries)
    is_claimed = queue.due_at > now, queue.claimed > 0
    if group.now - last_turn > _RECENT_TURN and (
        has_queue(*is_claimed) or has_delivery(delivery.claim_at > now)
    ):
        return False
    if has_delivery(delivery.claim_at <= now):
        return True
    return has_queue(queue.due_at <= now) or has_queue(*is_claimed, queue.tail - queue.head > 1)
