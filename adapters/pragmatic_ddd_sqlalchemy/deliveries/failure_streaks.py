"""Counts the consecutive failures that ``latest_only=True`` spreads over several deliveries.

Each later event supersedes the failing one and starts with fresh attempts, so the subscriber may
never have a dead letter or an old event. A superseded delivery keeps its ``failures`` and names its
successor. A *streak* consists of an unfinished delivery and all that it has superseded, directly or
not. It ends when that delivery succeeds, or an operator skips it.

Failures that use no attempt count too, except for an uncounted ``RetryLater``. Only recently
superseded deliveries are read, so a very busy subscriber can hide one failing aggregate.
"""

import collections
from collections.abc import Iterator
from typing import Any, TypedDict

import sqlalchemy as sa

from pragmatic_ddd.application.durable.config import RetryLater
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.backends.selection import force_index
from pragmatic_ddd_sqlalchemy.deliveries.superseding import own_error, successor_id
from pragmatic_ddd_sqlalchemy.durable.rows import StoredTime
from pragmatic_ddd_sqlalchemy.durable.tables import MESSAGE_INDEX, STATUS_INDEX
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows, column_names
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql

# No index finds the failed ones among the skipped deliveries, so only the latest are examined.
_MAX_SKIPPED_ROWS = 5_000
# A delivery can be superseded between two statements, and its successor then needs another one.
_MAX_LOOKUPS = 3
_FINISHED = (DeliveryStatus.DONE, DeliveryStatus.SKIPPED)


class _Delivery(TypedDict):
    message_id: str
    status: str
    attempts: int
    failures: int
    last_error: str | None
    created_at: StoredTime


class _DeliveryOfAnySubscriber(_Delivery):
    consumer_group: str
    subscriber: str


def consecutive_failures(
    connection: sa.Connection, deliveries: sa.Table, group: str, subscriber: str
) -> int:
    """Return the failures of the longest streak, or of all streaks since the last success if more.

    With many aggregates or a rate limit, the examined rows hold only a few failures of each streak.
    """
    streaks = list(_failing_streaks(connection, deliveries, group, subscriber))
    if not streaks:
        return 0
    longest = max(sum(map(_failures_of, streak)) for streak in streaks)
    successes = _latest(deliveries, group, subscriber, DeliveryStatus.DONE)
    last_success = connection.scalar(successes.with_only_columns(deliveries.c.status_at).limit(1))
    since_last_success = sum(
        _failures_of(row)
        for streak in streaks
        for row in streak
        if last_success is None or utc(row["created_at"]) > utc(last_success)
    )
    return max(longest, since_last_success)


def _failing_streaks(
    connection: sa.Connection, deliveries: sa.Table, group: str, subscriber: str
) -> Iterator[list[_Delivery]]:
    """Yield the streaks in which a failed delivery was superseded."""
    known = {
        row["message_id"]: row
        for row in _recently_skipped(connection, deliveries, group, subscriber)
    }
    if not known:
        return
    lookup = BatchSql(deliveries).select(
        _DeliveryOfAnySubscriber, by="message_id", index=MESSAGE_INDEX
    )
    successors = set(map(_successor_of, known.values()))
    for _ in range(_MAX_LOOKUPS):
        keys = [{"message_id": key} for key in successors if key and key not in known]
        found = [
            row
            for row in lookup.fetch(connection, keys)
            if (row["consumer_group"], row["subscriber"]) == (group, subscriber)
        ]
        known.update((row["message_id"], row) for row in found)
        successors = set(map(_successor_of, found))
    predecessors = collections.defaultdict(list)
    for row in known.values():
        predecessors[_successor_of(row)].append(row)
    for row in known.values():
        if row["status"] in _FINISHED:
            continue
        superseded = list(predecessors[row["message_id"]])
        for earlier in superseded:  # it grows
            superseded += predecessors[earlier["message_id"]]
        if any(map(_failures_of, superseded)):
            yield [row, *superseded]


def _recently_skipped(
    connection: sa.Connection, deliveries: sa.Table, group: str, subscriber: str
) -> list[_Delivery]:
    """Return the latest skipped deliveries, or none if none of them had failed."""
    query = _latest(deliveries, group, subscriber, DeliveryStatus.SKIPPED).limit(_MAX_SKIPPED_ROWS)
    # A healthy subscriber may skip many events, whose rows need not be transferred.
    recent = query.with_only_columns(deliveries.c.failures).subquery()
    if not connection.scalar(sa.select(sa.func.max(recent.c.failures))):
        return []
    return as_rows(_Delivery, connection.execute(query))


def _latest(
    deliveries: sa.Table, group: str, subscriber: str, status: DeliveryStatus
) -> sa.Select[Any]:
    """Return a query for a subscriber's deliveries in one status, newest first."""
    query = (
        sa.select(*deliveries.c[column_names(_Delivery)])
        .where(
            deliveries.c.status == status.value,
            deliveries.c.consumer_group == group,
            deliveries.c.subscriber == subscriber,
        )
        .order_by(deliveries.c.status_at.desc())
    )
    return force_index(query, deliveries, STATUS_INDEX)


def _successor_of(row: _Delivery) -> str | None:
    return successor_id(row["last_error"]) if row["status"] == DeliveryStatus.SKIPPED else None


def _failures_of(row: _Delivery) -> int:
    """``failures`` also counts each ``RetryLater``, which is a request and not an error."""
    is_postponed = own_error(row["last_error"]).startswith(f"{RetryLater.__name__}:")
    return row["attempts"] if is_postponed else row["failures"]
