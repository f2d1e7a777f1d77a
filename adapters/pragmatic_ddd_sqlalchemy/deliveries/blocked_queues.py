"""Finds the queues in which a later event may supersede a retry or a dead letter.

Such a queue is not due, so no claim reaches it. The process that stores the later event cannot make
it due, because it need not know that the subscriber has ``latest_only=True``.

Each claim therefore searches the subscriber's failed deliveries. If there are more than a few, a
paced *sweep* reads them page by page, and so finds the same queues later. To find most of them at
once, each claim then also reads the queues of the newest pending deliveries.
"""

import collections
import datetime as dt
import math
import threading
import time
from collections.abc import Collection
from typing import Any, NamedTuple

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import ClaimRequest, DeliveryStatus
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of, force_index
from pragmatic_ddd_sqlalchemy.deliveries.selection import (
    BLOCKING,
    SubscriberSql,
    can_be_superseded,
)
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.tables import QUEUE_INDEX, DurableTables, hashed_key

_FEW_DELIVERIES = 32
_SWEEP_PAGE_SIZE = 1000
_SWEEP_INTERVAL_SECONDS = 0.5  # less than the default poll interval
# If a claim has read all pending deliveries, only a failed successor remains to be found.
_IDLE_SWEEP_INTERVAL_SECONDS = 10.0

type _Query = sa.Select[*tuple[Any, ...]]


class BlockedQueue(NamedTuple):
    """A queue in a given state. Another head or a later event makes it a different one."""

    key: str
    head_id: int  # or its negated position, which is never an id
    tail: int


@attrs.define
class _Search:
    """What one process knows about a subscriber.

    Attributes:
        to_examine: The queues that have been found, until a claim takes them.
        without_successor: Examining these again would fill every step, and starve the others.
        seen: The queues that have been found since the sweep began.
        sweep_position: The index of a status in ``BLOCKING``, and the ``status_at`` before which
            the sweep continues. It moves to older failures, so new ones cannot prolong it.
        swept_at: The monotonic time from which the next page is paced.
    """

    to_examine: set[BlockedQueue] = attrs.Factory(set)
    without_successor: set[BlockedQueue] = attrs.Factory(set)
    seen: set[BlockedQueue] = attrs.Factory(set)
    sweep_position: tuple[int, dt.datetime | None] = (0, None)
    swept_at: float = -math.inf

    def add(self, found: set[BlockedQueue]) -> None:
        self.seen |= found
        self.to_examine |= found - self.without_successor

    def restart_sweep(self) -> None:
        self.without_successor &= self.seen
        self.seen = set()
        self.sweep_position = (0, None)


class BlockedQueues:
    """Searches in the caller's transaction, without locks. Thread-safe."""

    def __init__(self, tables: DurableTables) -> None:
        self._tables = tables
        self._searches: dict[str, _Search] = collections.defaultdict(_Search)
        self._lock = threading.Lock()

    def search(
        self, connection: sa.Connection, group: Group, request: ClaimRequest, *, is_exhaustive: bool
    ) -> bool:
        """Return whether there is a queue to examine. An exhaustive search reads every failure."""
        sql = SubscriberSql(self._tables, group.name, request.subscriber)
        delivery = self._tables.deliveries.c
        failures = sql.select(BLOCKING)
        if is_exhaustive:
            query = self._blocked_by(failures, request)
        else:
            # Without the index's order, PostgreSQL may read all before it applies the limit.
            few = failures.order_by(delivery.status, delivery.status_at).limit(_FEW_DELIVERIES)
            query = self._with_tails(few, request)
        if request.schedules:
            with_ticks = query.union_all(self._with_former_class(connection, group, request))
            rows = connection.execute(with_ticks).all()
        else:
            rows = connection.execute(query).all()
        found = {BlockedQueue(*row) for row in rows if row.tail is not None}
        failure_count = sum(row.id > 0 for row in rows)
        with self._lock:
            search = self._searches[request.subscriber]
            if is_exhaustive or failure_count < _FEW_DELIVERIES:
                search.to_examine = found - search.without_successor
                search.seen = found
                search.restart_sweep()
                return bool(search.to_examine)
        pending = sql.select([DeliveryStatus.PENDING], delivery.queue_key)
        newest = pending.order_by(delivery.status_at.desc()).limit(_FEW_DELIVERIES)
        if keys := connection.scalars(newest).all():
            found |= self._among_keys(connection, request, keys)
        with self._lock:
            search.add(found)
        has_more_pending = len(keys) == _FEW_DELIVERIES
        interval = _SWEEP_INTERVAL_SECONDS if has_more_pending else _IDLE_SWEEP_INTERVAL_SECONDS
        if time.monotonic() - search.swept_at >= interval:
            self._sweep(connection, sql, request, search)
        return bool(search.to_examine)

    def take(self, subscriber: str, limit: int) -> list[BlockedQueue]:
        """Return queues that ``search`` has found. It finds them again if they stay blocked."""
        with self._lock:
            to_examine = self._searches[subscriber].to_examine
            return [to_examine.pop() for _ in range(min(limit, len(to_examine)))]

    def ignore(self, subscriber: str, queues: Collection[BlockedQueue]) -> None:
        """Do not return these queues again until they change, since nothing supersedes in them."""
        with self._lock:
            search = self._searches[subscriber]
            search.without_successor.update(queues)
            search.to_examine.difference_update(queues)

    def _sweep(
        self, connection: sa.Connection, sql: SubscriberSql, request: ClaimRequest, search: _Search
    ) -> None:
        """Read the next page of failed deliveries."""
        status_at = self._tables.deliveries.c.status_at
        status_index, before = search.sweep_position
        page = sql.select([BLOCKING[status_index]])
        if before is not None:
            page = page.where(status_at < before)
        # A page ends with a time, because the index has no order among the failures of a release.
        times = page.add_columns(status_at).order_by(status_at.desc())
        if (oldest := connection.scalar(times.offset(_SWEEP_PAGE_SIZE).limit(1))) is not None:
            page = page.where(status_at >= oldest)
        found = {BlockedQueue(*row) for row in connection.execute(self._blocked_by(page, request))}
        with self._lock:
            # After a burst, the next page probably has more.
            if found - search.without_successor <= search.to_examine:
                search.swept_at = time.monotonic()
            search.add(found)
            if oldest is not None:
                search.sweep_position = (status_index, oldest)
            elif status_index + 1 < len(BLOCKING):
                search.sweep_position = (status_index + 1, None)
            else:
                search.restart_sweep()

    def _blocked_by(self, failures: _Query, request: ClaimRequest) -> _Query:
        """Return the query for the queues that these failed deliveries block."""
        query = self._with_tails(failures, request)
        return query.where(query.selected_columns.tail.is_not(None))

    def _with_tails(self, failures: _Query, request: ClaimRequest) -> _Query:
        """Return a row for each failed delivery. It has a tail only if its queue is blocked."""
        table = self._tables.deliveries
        queue = self._tables.queues.c
        failure = failures.add_columns(
            *table.c["queue_key", "id", "seq"],
            can_be_superseded(table, request).label("can_be_superseded"),
        ).subquery("failure")
        # Not a join, which a planner could start from all queues.
        tail = sa.select(queue.tail).where(
            queue.queue_key == failure.c.queue_key,
            queue.claim_token.is_(None),
            queue.tail > failure.c.seq + 1,
            failure.c.can_be_superseded,
        )
        return sa.select(failure.c.queue_key, failure.c.id, tail.scalar_subquery().label("tail"))

    def _with_former_class(
        self, connection: sa.Connection, group: Group, request: ClaimRequest
    ) -> _Query:
        """Return the query for the queues behind a tick of a class that is no longer handled."""
        queue = self._tables.queues.c
        keys = [
            hashed_key(group.name, request.subscriber, TICK_AGGREGATE_TYPE, schedule)
            for schedule in sorted(request.schedules)
        ]
        now = backend_of(connection.dialect).operations.comparable_time(group.now)
        return sa.select(queue.queue_key, -queue.head, queue.tail).where(
            queue.queue_key.in_(keys),
            queue.event_type.not_in(sorted(request.dependencies)),
            queue.due_at <= now,
            queue.tail > queue.head + 1,
        )

    def _among_keys(
        self, connection: sa.Connection, request: ClaimRequest, keys: Collection[str]
    ) -> set[BlockedQueue]:
        """Return the unclaimed queues that have more deliveries behind a failed one."""
        table = self._tables.deliveries
        queue = self._tables.queues.c
        # Not in the WHERE clause, where it could make PostgreSQL choose the index of the statuses.
        is_blocking = table.c.status.in_(list(map(str, BLOCKING))) & can_be_superseded(
            table, request
        )
        head = sa.select(sa.case((is_blocking, table.c.id))).where(
            table.c.queue_key == queue.queue_key, table.c.seq == queue.head
        )
        head_id = force_index(head, table, QUEUE_INDEX).scalar_subquery().label("head_id")
        query = sa.select(queue.queue_key, head_id, queue.tail).where(
            queue.queue_key.in_(keys), queue.claim_token.is_(None), queue.tail > queue.head + 1
        )
        return {BlockedQueue(*row) for row in connection.execute(query) if row.head_id is not None}
