"""Finds the queues in which a later event may supersede a retry or a dead letter.

Such a queue is not due, so no claim reaches it. The process that stores the later event cannot make
it due, because it need not know that the subscriber has ``latest_only=True``.

Each claim therefore searches, and reads a limited number of deliveries:

- If the subscriber has few retries and dead letters, it reads all of them.
- Otherwise, it starts from the pending deliveries, since the later event is one of those. It reads
  the newest ones, which are usually all. A paced *sweep* moves through the others.
"""

import collections
import datetime as dt
import threading
import time
from collections.abc import Collection, Iterable, Sequence
from typing import Any, NamedTuple

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import ClaimRequest, DeliveryStatus
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.deliveries.selection import (
    BLOCKING,
    SubscriberSql,
    can_be_superseded,
)
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryId, QueuePosition, QueueRow
from pragmatic_ddd_sqlalchemy.durable.tables import QUEUE_INDEX, DurableTables, hashed_key
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql

_FEW_DELIVERIES = 32
_SWEEP_PAGE_SIZE = 1000
_SWEEP_INTERVAL_SECONDS = 0.5  # less than the default poll interval
_IDS_PER_STATEMENT = 1000


class BlockedQueue(NamedTuple):
    """A queue in a given state. Another head or a later event makes it a different one."""

    key: str
    head_id: int  # or its negated position, which is never an id
    tail: int


class _Head(DeliveryId):
    queue_key: str
    status: str


@attrs.define
class _Search:
    """What one process knows about a subscriber.

    Attributes:
        to_examine: The queues that have been found, until a claim takes them.
        without_successor: Examining these again would fill every step, and starve the others.
        seen: The queues that have been found since the sweep began.
        sweep_before: The ``status_at`` before which the sweep continues, unless it starts again.
        sweep_at: The monotonic time at which it continues.
    """

    to_examine: set[BlockedQueue] = attrs.Factory(set)
    without_successor: set[BlockedQueue] = attrs.Factory(set)
    seen: set[BlockedQueue] = attrs.Factory(set)
    sweep_before: dt.datetime | None = None
    sweep_at: float = 0.0

    def add(self, found: set[BlockedQueue]) -> None:
        self.seen |= found
        self.to_examine |= found - self.without_successor

    def forget_unseen(self) -> None:
        self.without_successor &= self.seen
        self.seen = set()


class BlockedQueues:
    """Searches in the caller's transaction, without locks. Thread-safe."""

    def __init__(self, tables: DurableTables) -> None:
        self._tables = tables
        self._queues = BatchSql(tables.queues).select(QueueRow, by="queue_key")
        self._heads = BatchSql(tables.deliveries).select(
            _Head, by="queue_key seq", index=QUEUE_INDEX
        )
        self._searches: dict[str, _Search] = collections.defaultdict(_Search)
        self._lock = threading.Lock()

    def search(
        self, connection: sa.Connection, group: Group, request: ClaimRequest, *, is_exhaustive: bool
    ) -> bool:
        """Return whether there is a queue to examine.

        An exhaustive search reads all pending deliveries if there are many failed ones.
        """
        found, is_complete = self._among_failures(connection, group, request)
        if not is_complete:
            pending = self._pending_keys(group, request)
            newest = pending if is_exhaustive else pending.limit(_FEW_DELIVERIES)
            keys = connection.scalars(newest).all()
            found |= self._among_keys(connection, request, keys)
            is_complete = is_exhaustive or len(keys) < _FEW_DELIVERIES
        with self._lock:
            search = self._searches[request.subscriber]
            if is_complete:
                search.to_examine = set()
                search.seen = set(found)
                search.forget_unseen()
                search.sweep_before = None
            search.add(found)
        if not is_complete and time.monotonic() >= search.sweep_at:
            self._sweep(connection, group, request, search)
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
        self, connection: sa.Connection, group: Group, request: ClaimRequest, search: _Search
    ) -> None:
        """Read the next page of pending deliveries."""
        status_at = self._tables.deliveries.c.status_at
        page = self._pending_keys(group, request)
        if (before := search.sweep_before) is not None:
            page = page.where(status_at < before)
        # A page ends with a time, because the index has no order among the deliveries of a batch.
        last = page.with_only_columns(status_at).offset(_SWEEP_PAGE_SIZE).limit(1)
        if (oldest := connection.scalar(last)) is not None:
            page = page.where(status_at >= oldest)
        found = self._among_keys(connection, request, connection.scalars(page))
        with self._lock:
            search.add(found)
            search.sweep_before = oldest
            if oldest is None:
                search.forget_unseen()
            # After a burst, the next page probably has more.
            if oldest is None or found <= search.without_successor:
                search.sweep_at = time.monotonic() + _SWEEP_INTERVAL_SECONDS

    def _among_failures(
        self, connection: sa.Connection, group: Group, request: ClaimRequest
    ) -> tuple[set[BlockedQueue], bool]:
        """Return the blocked queues of a few failed deliveries, and whether there are no others.

        It includes the queues behind a tick of a class that the subscriber no longer takes.
        """
        table = self._tables.deliveries
        queue = self._tables.queues.c
        failures = (
            SubscriberSql(self._tables, group.name, request.subscriber)
            .select(BLOCKING, table.c.queue_key, table.c.id, table.c.seq)
            .add_columns(can_be_superseded(table, request).label("can_be_superseded"))
            # Without the index's order, PostgreSQL may read all before it applies the limit.
            .order_by(table.c.status, table.c.status_at)
            .limit(_FEW_DELIVERIES)
            .subquery("failure")
        )
        # Not a join, which a planner could start from all queues.
        tail_if_blocked = sa.select(queue.tail).where(
            queue.queue_key == failures.c.queue_key,
            queue.claim_token.is_(None),
            queue.tail > failures.c.seq + 1,
            failures.c.can_be_superseded,
        )
        query = sa.select(failures.c.queue_key, failures.c.id, tail_if_blocked.scalar_subquery())
        if request.schedules:
            with_ticks = query.union_all(self._with_former_class(connection, group, request))
            rows = connection.execute(with_ticks).all()
        else:
            rows = connection.execute(query).all()
        failure_count = sum(head_id > 0 for _, head_id, _ in rows)
        found = {
            BlockedQueue(key, head_id, tail) for key, head_id, tail in rows if tail is not None
        }
        return found, failure_count < _FEW_DELIVERIES

    def _with_former_class(
        self, connection: sa.Connection, group: Group, request: ClaimRequest
    ) -> "sa.Select[*tuple[Any, ...]]":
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

    def _pending_keys(self, group: Group, request: ClaimRequest) -> "sa.Select[Any]":
        """Return the query for the queue keys of the pending deliveries, newest first."""
        delivery = self._tables.deliveries.c
        sql = SubscriberSql(self._tables, group.name, request.subscriber)
        pending = sql.select([DeliveryStatus.PENDING], delivery.queue_key)
        return pending.order_by(delivery.status_at.desc())

    def _among_keys(
        self, connection: sa.Connection, request: ClaimRequest, keys: Iterable[str]
    ) -> set[BlockedQueue]:
        """Return the unclaimed queues that have more deliveries behind a failed one."""
        with_backlog = {
            queue["queue_key"]: queue
            for queue in self._queues.fetch(connection, [{"queue_key": key} for key in set(keys)])
            if not queue["claim_token"] and queue["tail"] > queue["head"] + 1
        }
        positions = [
            QueuePosition(queue_key=key, seq=queue["head"]) for key, queue in with_backlog.items()
        ]
        failed = {
            head["id"]: head["queue_key"]
            for head in self._heads.fetch(connection, positions)
            if head["status"] in BLOCKING
        }
        return {
            BlockedQueue(failed[head_id], head_id, with_backlog[failed[head_id]]["tail"])
            for head_id in self._supersedable(connection, request, list(failed))
        }

    def _supersedable(
        self, connection: sa.Connection, request: ClaimRequest, ids: Sequence[int]
    ) -> list[int]:
        table = self._tables.deliveries
        query = sa.select(table.c.id).where(can_be_superseded(table, request))
        found: list[int] = []
        for start in range(0, len(ids), _IDS_PER_STATEMENT):
            is_listed = table.c.id.in_(ids[start : start + _IDS_PER_STATEMENT])
            found += connection.scalars(query.where(is_listed))
        return found
