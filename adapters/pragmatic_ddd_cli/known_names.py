"""Lists the event and aggregate names that are in use, after a filter has matched nothing.

No index has these names, so they come from a sample of the rows.
"""

import contextlib
import functools
from collections.abc import Callable, Iterable
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd_app import ConsumerDeadLetters
from pragmatic_ddd_app.catalogue.model import catalogue_of
from pragmatic_ddd_cli.targets import Target
from pragmatic_ddd_cli.terminal import print_remark
from pragmatic_ddd_sqlalchemy.deliveries.selection import (
    FINISHED,
    UNFINISHED,
    SubscriberSql,
    by_status,
)
from pragmatic_ddd_sqlalchemy.operations import (
    DeliveryOperations,
    MessageFilter,
    OutboxOperations,
    TimerFilter,
)
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables, if_readable
from pragmatic_ddd_sqlalchemy.store.archives import find_archive
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows

_SAMPLE_SIZE = 10_000
_OPTIONS = {"event_type": "--type", "aggregate_type": "--aggregate-type"}


def mention_for_messages(
    where: MessageFilter, target: Target, source: OutboxOperations | DeliveryOperations
) -> None:
    """List the names in all rows or in those of one subscriber, unless the filter has one."""
    _mention(where, functools.partial(_of_messages, target, source))


def mention_for_timers(where: TimerFilter, target: Target) -> None:
    """List the names in the outbox's timers, unless the filter has one."""
    _mention(where, functools.partial(_of_timers, target))


def mention_for_dead_letters(where: MessageFilter, queue: ConsumerDeadLetters) -> None:
    """List the names in a broker's dead letters, unless the filter has one."""
    _mention(
        where,
        lambda column: {getattr(letter, column) for letter in queue.search(limit=_SAMPLE_SIZE)},
    )


def aggregate_types(target: Target) -> set[str]:
    """Return the aggregate types in all the tables that a history is read from."""
    outbox = target.operations.store.table
    durable = target.subscribers().tables
    tables = [outbox]
    names: set[str] = set()
    if (archive := target.transaction(functools.partial(find_archive, outbox))) is not None:
        tables.append(archive)
    if target.transaction(functools.partial(has_tables, [durable.deliveries, durable.timers])):
        tables.append(durable.deliveries)
        names = _of_timers(target, "aggregate_type")
    return names | _sample(target, [_newest(table, "aggregate_type") for table in tables])


def _mention(where: MessageFilter | TimerFilter, names_in: Callable[[str], set[str]]) -> None:
    for column, option in _OPTIONS.items():
        if (given := getattr(where, column)) is None:
            continue
        with contextlib.suppress(InfrastructureError):  # a remark must not fail the command
            names = names_in(column) - {""}
            if names and given not in names:
                listed = ", ".join(sorted(names))
                print_remark(f"nothing matches {option} {short_repr(given)}; known names: {listed}")


def _of_messages(
    target: Target, source: OutboxOperations | DeliveryOperations, column: str
) -> set[str]:
    tables = target.subscribers().tables
    if isinstance(source, OutboxOperations):
        table = source.store.table
        is_dead = MessageFilter(statuses=[OutboxStatus.FAILED])
        dead = FilterSql(table, source.store.engine.dialect).select(is_dead, table.c[column])
        queries = [_newest(table, column), dead]
        if target.transaction(functools.partial(if_readable, tables.deliveries)) is not None:
            queries.append(by_status(tables.deliveries, UNFINISHED, tables.deliveries.c[column]))
        return _declared(target, column) | _sample(target, queries)
    subscriber = SubscriberSql(tables, source.group, source.name)
    queries = [
        subscriber.select(statuses, tables.deliveries.c[column])
        for statuses in (UNFINISHED, FINISHED)
    ]
    if column == "event_type":
        subscriptions = tables.subscriptions
        queries.append(sa.select(subscriptions.c.event_type).where(subscriber.owns(subscriptions)))
    return _sample(target, queries)


def _of_timers(target: Target, column: str) -> set[str]:
    tables = target.subscribers().tables
    outbox = TimerRows(tables, target.operations.store).outbox
    stored = _sample(target, [sa.select(tables.timers.c[column]).filter_by(outbox=outbox)])
    return _declared(target, column) | stored


def _declared(target: Target, column: str) -> set[str]:
    if target.app is None or column != "event_type":
        return set()
    return {event.name for event in catalogue_of(target.app).events}


def _newest(table: sa.Table, column: str) -> sa.Select[Any]:
    return sa.select(table.c[column]).order_by(table.c.id.desc())


def _sample(target: Target, queries: Iterable[sa.Select[Any]]) -> set[str]:
    return target.transaction(
        lambda connection: {
            name for query in queries for name in connection.scalars(query.limit(_SAMPLE_SIZE))
        }
    )
