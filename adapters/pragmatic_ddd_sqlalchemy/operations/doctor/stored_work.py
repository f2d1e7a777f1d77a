"""Reads the names under which work is stored, to compare them with an application's code."""

from collections.abc import Collection

import sqlalchemy as sa

from pragmatic_ddd.ports.timers import SagaStatus, TimerKind
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED, SubscriberSql
from pragmatic_ddd_sqlalchemy.deliveries.subscriptions import SubscriptionRows
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.rows import TimerRow
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows


def find_groups(
    connection: sa.Connection,
    tables: DurableTables,
    *,
    names: Collection[str] = (),
    subscribers: Collection[str] = (),
) -> dict[str, Group]:
    """Return the groups that have one of these names, or one of these subscribers."""
    table = tables.subscriptions
    query = sa.select(table.c.consumer_group).where(
        table.c.consumer_group.in_(names) | table.c.subscriber.in_(subscribers)
    )
    return {
        name: SubscriptionRows(table, name).read(connection)
        for name in sorted(connection.scalars(query.distinct()))
    }


def count_deliveries(
    connection: sa.Connection, subscriber: SubscriberSql, event_type: str | None = None
) -> int:
    """Count a subscriber's unfinished deliveries, optionally of only one event name."""
    query = subscriber.select(UNFINISHED, sa.func.count())
    if event_type is not None:
        query = query.where(subscriber.tables.deliveries.c.event_type == event_type)
    return int(connection.execute(query).scalar_one())


def recurring_timers(connection: sa.Connection, timers: TimerRows) -> list[TimerRow]:
    """Return the timers of an outbox's recurring events."""
    table = timers.tables.timers
    query = sa.select(table).where(
        table.c.kind == TimerKind.RECURRING.value, table.c.outbox == timers.outbox
    )
    return as_rows(TimerRow, connection.execute(query.order_by(table.c.name)))


def count_running_instances(connection: sa.Connection, timers: TimerRows, saga: str) -> int:
    """Count the instances of a saga that have started and have not completed."""
    columns = timers.tables.sagas.c
    query = sa.select(sa.func.count()).where(
        columns.outbox == timers.outbox,
        columns.saga_type == saga,
        columns.status == SagaStatus.RUNNING.value,
    )
    return connection.execute(query).scalar_one()
