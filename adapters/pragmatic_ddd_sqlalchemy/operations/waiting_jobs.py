"""Counts the waiting jobs that only a cancellation drops, so that other commands can say so."""

from collections import Counter
from collections.abc import Collection

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.outbox.destination.identity import NO_BROKER, broker_in
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql, by_status
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql, MessageFilter
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable
from pragmatic_ddd_sqlalchemy.store.destination import DestinationRow


@attrs.frozen(kw_only=True)
class WaitingJobs:
    """The number of jobs at each stage, by name. Dead letters are not counted."""

    scheduled: Counter[str] = attrs.Factory(Counter)
    unsent: Counter[str] = attrs.Factory(Counter)
    stored: Counter[str] = attrs.Factory(Counter)


def count_waiting_jobs(
    outbox: sa.Table,
    tables: DurableTables,
    where: MessageFilter,
    subscriber: SubscriberSql | None,
    connection: sa.Connection,
) -> WaitingJobs:
    """Count the matching jobs, or only those that a subscriber takes."""
    timers = tables.timers
    deliveries = tables.deliveries
    # Operations on subscribers need no outbox, and an outbox needs no durable tables.
    if any(if_readable(table, connection) is None for table in (outbox, timers, deliveries)):
        return WaitingJobs()
    dialect = connection.dialect
    scheduled = sa.select(timers.c.event_type).where(
        timers.c.outbox == outbox.name,
        timers.c.kind + "" == TimerKind.EVENT.value,  # a scan is faster than this index
        *FilterSql(timers, dialect).conditions(where),
    )
    is_unsent = attrs.evolve(where, statuses=[OutboxStatus.PENDING, OutboxStatus.PROCESSING])
    unsent = FilterSql(outbox, dialect).select(is_unsent, outbox.c.event_type)
    statuses = DeliveryStatus.PENDING, DeliveryStatus.RETRYING
    stored = by_status(deliveries, statuses, deliveries.c.event_type).where(
        *FilterSql(deliveries, dialect).conditions(where)
    )
    if subscriber is not None:
        subscriptions = tables.subscriptions
        names = sa.select(subscriptions.c.event_type).where(subscriber.owns(subscriptions))
        scheduled = scheduled.where(timers.c.event_type.in_(names))
        unsent = unsent.where(outbox.c.event_type.in_(names))
        stored = stored.where(subscriber.owns(deliveries))

    def count(query: sa.Select[*tuple[object, ...]], table: sa.Table) -> Counter[str]:
        name = table.c.event_type
        jobs = query.where(table.c.aggregate_type == name)
        counts = jobs.add_columns(sa.func.count(table.c.message_id.distinct())).group_by(name)
        return Counter({row[0]: row[1] for row in connection.execute(counts)})

    return WaitingJobs(
        scheduled=count(scheduled, timers),
        unsent=count(unsent, outbox),
        stored=count(stored, deliveries),
    )


def count_publishable(outbox: sa.Table, names: Collection[str], connection: sa.Connection) -> int:
    """Count the unsent rows with these names, if the outbox is known to have a broker."""
    if not names or if_readable(outbox, connection) is None:
        return 0
    destination = DestinationRow(outbox).read_if_permitted(connection)
    if destination is None or broker_in(destination.settled_name) == NO_BROKER:
        return 0
    statuses = [OutboxStatus.PENDING, OutboxStatus.PROCESSING, OutboxStatus.FAILED]
    sql = FilterSql(outbox, connection.dialect)
    query = sql.select(MessageFilter(statuses=statuses), sa.func.count())
    return connection.scalar(query.where(outbox.c.event_type.in_(sorted(names)))) or 0
