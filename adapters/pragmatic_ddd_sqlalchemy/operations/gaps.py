"""Reads the gaps that consumers have recorded, for ``status``, ``doctor`` and the console."""

from collections import defaultdict

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.durable.tables import position_table
from pragmatic_ddd_sqlalchemy.operations.subscriber_operations import SubscriberOperations
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables


@attrs.frozen
class TopicGap:
    """A topic that a group has stopped reading, with a reason for each partition that has a gap."""

    group: str
    topic: str
    reasons: tuple[str, ...]


def recorded_gaps(subscribers: SubscriberOperations, *, needs_table: bool) -> list[TopicGap]:
    """Return the gaps of these subscribers' groups.

    Args:
        subscribers: The group, or all groups.
        needs_table: Whether a missing table is an error. MySQL hides a table without a grant.
    """
    deliveries = subscribers.tables.deliveries
    table = position_table(deliveries.metadata, deliveries.schema)
    query = sa.select(table).where(table.c.gap.is_not(None)).order_by(*table.primary_key)
    if subscribers.group is not None:
        query = query.where(table.c.consumer_group == subscribers.group)

    def read(connection: sa.Connection) -> list[TopicGap]:
        reasons: dict[tuple[str, str], list[str]] = defaultdict(list)
        if needs_table or has_tables([table], connection):
            for row in connection.execute(query):
                reasons[row.consumer_group, row.topic].append(row.gap)
        return [TopicGap(*key, tuple(found)) for key, found in reasons.items()]

    return subscribers.store.internals.transactions.read(read)
