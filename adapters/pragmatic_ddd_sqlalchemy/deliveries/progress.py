"""Purges a group's finished deliveries by each subscriber's progress, for a service with a broker.

A broker may repeat its messages after a pause of any length, and only the deliveries show that they
are duplicates. So a delivery is purged only when its subscriber has finished one that arrived half
a retention later. That one must be half a retention old itself, because another partition may still
be repeating old events.
"""

import datetime as dt
import functools
import math
import time
from collections.abc import Callable
from typing import Any, TypeAlias

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.backends.selection import force_index
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryId
from pragmatic_ddd_sqlalchemy.durable.tables import STATUS_INDEX
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql

# More than one, because the last may be a replayed dead letter that arrived long before.
_SAMPLED_DELIVERIES = 10
# No index has a delivery's topic, and one search of them all would exceed the store's timeout.
_PAGE_SIZE = 20_000
_BLANK = dict.fromkeys(("payload", "headers", "last_error", "traceback", "saga_key"))

Read: TypeAlias = Callable[[Callable[[sa.Connection], Any]], Any]
"""Runs a function in a transaction that only reads, and returns its result."""


@attrs.define(eq=False)
class Progress:
    """Follows the subscribers of one group."""

    deliveries: sa.Table
    # Spares each purge the skipped deliveries that an earlier one has blanked.
    _blank_until: dt.datetime | None = attrs.field(default=None, init=False)
    # On Redis, the other streams of a topic make progress while one waits.
    _wait_started_at: dt.datetime | None = attrs.field(default=None, init=False)
    _held_until: float = attrs.field(default=-math.inf, init=False)
    # Until when a subscriber has no delivery of a topic. A waiting consumer asks every second.
    _unseen_until: dict[tuple[str, str], dt.datetime] = attrs.field(factory=dict, init=False)

    def purgeable(
        self, connection: sa.Connection, group: Group, retention: dt.timedelta, limit: int
    ) -> list[DeliveryId]:
        """Return finished deliveries that their subscribers have left behind, without a lock."""
        rows: list[DeliveryId] = []
        if self._waiting_since() is not None:
            return rows
        for subscriber in group.subscribers:
            done = self._finished(group, subscriber, DeliveryStatus.DONE, group.now - retention / 2)
            if (arrived_at := self._last_arrival(connection, done)) is None:
                continue
            for status in (DeliveryStatus.DONE, DeliveryStatus.SKIPPED):
                old = self._finished(group, subscriber, status, arrived_at - retention / 2)
                # Oldest first, so that the remaining ones have no gap; see store/unreceived.py.
                old = old.order_by(self.deliveries.c.status_at).limit(limit - len(rows))
                rows += as_rows(DeliveryId, connection.execute(old))
                if len(rows) == limit:
                    return rows
        return rows

    def blank_skipped(
        self, connection: sa.Connection, group: Group, retention: dt.timedelta, limit: int
    ) -> int:
        """Remove the contents of old skipped deliveries, which a handled one loses at once."""
        columns = self.deliveries.c
        until = group.now - retention
        query = sa.select(columns.id).where(
            columns.status == DeliveryStatus.SKIPPED.value,
            columns.consumer_group == group.name,
            columns.subscriber.in_(group.subscribers),
            columns.status_at <= until,
            columns.payload.is_not(None) | columns.last_error.is_not(None),
        )
        if self._blank_until is not None:
            query = query.where(columns.status_at > self._blank_until)
        query = force_index(query, self.deliveries, STATUS_INDEX).limit(limit)
        if not (ids := sorted(connection.scalars(query))):
            self._blank_until = until
            return 0
        blank = BatchSql(self.deliveries).update(" ".join(_BLANK))
        has_changed = blank.execute(connection, [{"id": row_id, **_BLANK} for row_id in ids])
        return len(ids) if has_changed else 0

    def covered_since(
        self, read: Read, group: Group, topic: str, retention: dt.timedelta
    ) -> dt.datetime | None:
        """Return the time from which the group recognizes a topic's messages, if it has read it.

        That is a quarter of the retention before the topic's last delivery, so work in other topics
        does not move it past unread messages, however long the consumer has waited. A topic whose
        deliveries are all recent counts as new, because the group may still be reading its history.

        This process then purges nothing for a quarter of the retention, while the group reads the
        messages again.
        """
        now = self._waiting_since() or group.now
        settled_at = now - retention / 2
        columns = self.deliveries.c
        times = []
        for subscriber in group.subscribers:
            done = self._finished(group, subscriber, DeliveryStatus.DONE, settled_at)
            unsearched = done
            if (searched_until := self._unseen_until.get((subscriber, topic))) is not None:
                unsearched = done.where(columns.status_at > searched_until)
            if (arrived_at := self._last_arrival_in(read, unsearched, topic)) is None:
                self._unseen_until[subscriber, topic] = settled_at
                continue
            # With progress in other topics, the purge may have passed a quiet topic's margin.
            first, last = read(functools.partial(self._span, done=done))
            progress_at = last or arrived_at
            oldest_at = first or progress_at
            times += [arrived_at - retention / 4, min(oldest_at, progress_at - retention / 2)]
        if times:
            self._wait_started_at = now
            self._held_until = time.monotonic() + retention.total_seconds() / 4
        return max(times, default=None)

    def _waiting_since(self) -> dt.datetime | None:
        return self._wait_started_at if time.monotonic() < self._held_until else None

    def _last_arrival_in(
        self, read: Read, done: "sa.Select[Any]", topic: str
    ) -> dt.datetime | None:
        """Search backwards, one page in each transaction."""
        columns = self.deliveries.c

        def search(
            connection: sa.Connection, rest: "sa.Select[Any]"
        ) -> tuple[dt.datetime | None, dt.datetime | None]:
            times = rest.with_only_columns(columns.status_at).order_by(columns.status_at.desc())
            start = connection.scalar(times.offset(_PAGE_SIZE - 1).limit(1))
            page = rest if start is None else rest.where(columns.status_at >= start)
            return self._last_arrival(connection, page.where(columns.topic == topic)), start

        arrived_at: dt.datetime | None
        rest = done
        while True:
            arrived_at, start = read(functools.partial(search, rest=rest))
            if arrived_at is not None or start is None:
                return arrived_at
            rest = done.where(columns.status_at < start)

    def _span(
        self, connection: sa.Connection, done: "sa.Select[Any]"
    ) -> tuple[dt.datetime | None, dt.datetime | None]:
        """Return when the first of these deliveries finished, and when the last one arrived."""
        finished_at = self.deliveries.c.status_at
        first = connection.scalar(
            done.with_only_columns(finished_at).order_by(finished_at).limit(1)
        )
        return first and utc(first), self._last_arrival(connection, done)

    def _last_arrival(
        self, connection: sa.Connection, done: "sa.Select[Any]"
    ) -> dt.datetime | None:
        columns = self.deliveries.c
        latest = done.with_only_columns(columns.created_at).order_by(columns.status_at.desc())
        return max(map(utc, connection.scalars(latest.limit(_SAMPLED_DELIVERIES))), default=None)

    def _finished(
        self, group: Group, subscriber: str, status: DeliveryStatus, until: dt.datetime
    ) -> "sa.Select[Any]":
        columns = self.deliveries.c
        query = sa.select(columns.id).where(
            columns.status == status.value,
            columns.consumer_group == group.name,
            columns.subscriber == subscriber,
            columns.status_at <= until,
        )
        return force_index(query, self.deliveries, STATUS_INDEX)
