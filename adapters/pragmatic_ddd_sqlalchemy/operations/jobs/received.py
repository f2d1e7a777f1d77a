"""Whether subscribers receive events from other services, which a search can miss.

Such an event has a topic, but no row in this outbox. The declarations cannot decide that, because
services may share a topic. A sample of each subscriber's deliveries keeps the cost constant.
"""

# ruff: noqa: SLF001  # this belongs to JobOperations, but is not public

from collections import defaultdict
from collections.abc import Collection

import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED, SubscriberSql
from pragmatic_ddd_sqlalchemy.operations.jobs.job_operations import JobOperations
from pragmatic_ddd_sqlalchemy.operations.jobs.outcomes import OutcomeReader

_SAMPLE_SIZE = 50


def may_have_received_events(jobs: JobOperations) -> bool:
    """Return whether a subscriber has another service's event, or its sample cannot rule it out."""
    try:
        return jobs._read(_of_any_subscriber)
    except OutboxStoreError:  # a remark must not fail the search
        return False


def _of_any_subscriber(reader: OutcomeReader, connection: sa.Connection) -> bool:
    if not reader.is_durable:
        return False
    tables = reader.timers.tables
    subscriptions = sa.select(*tables.subscriptions.c["consumer_group", "subscriber", "event_type"])
    event_types: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    # An alias has a subscription too, but seldom occurs in a sample.
    aliases = set().union(*reader.names.aliases.values()) - reader.names.aliases.keys()
    for group, name, event_type in connection.execute(subscriptions):
        if reader.group in (None, group) and event_type not in aliases:
            event_types[group, name].add(event_type)
    outbox = reader.timers.store.table
    return any(
        _of_subscriber(SubscriberSql(tables, group, name), subscribed, outbox, connection)
        for (group, name), subscribed in event_types.items()
    )


def _of_subscriber(
    subscriber: SubscriberSql,
    subscribed: Collection[str],
    outbox: sa.Table,
    connection: sa.Connection,
) -> bool:
    deliveries = subscriber.tables.deliveries.c
    columns = deliveries["message_id", "event_type", "topic"]
    # The newest, because the outbox may already have purged the service's own older events.
    done = subscriber.select([DeliveryStatus.DONE], *columns).order_by(deliveries.status_at.desc())
    not_done = subscriber.select([*UNFINISHED, DeliveryStatus.SKIPPED], *columns)
    samples = [connection.execute(query.limit(_SAMPLE_SIZE)).all() for query in (done, not_done)]
    from_broker = {row.message_id for sample in samples for row in sample if row.topic}
    if not from_broker:
        return False
    own = sa.select(outbox.c.message_id).where(outbox.c.message_id.in_(sorted(from_broker)))
    if from_broker - set(connection.scalars(own)):
        return True
    is_partial = any(len(sample) == _SAMPLE_SIZE for sample in samples)
    sampled = {row.event_type for sample in samples for row in sample}
    return is_partial and not sampled.issuperset(subscribed)
