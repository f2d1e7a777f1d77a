"""Claims the deliveries of jobs that have no queue row; see ``unqueued``."""

import contextlib
import datetime as dt
from collections.abc import Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import MAX_CLAIM_BYTES, ClaimedQueue, ClaimRequest
from pragmatic_ddd_sqlalchemy.deliveries.claim_queries import LOCK_DUE_UNQUEUED, ClaimQueries
from pragmatic_ddd_sqlalchemy.deliveries.fairness import STEP_QUEUES
from pragmatic_ddd_sqlalchemy.deliveries.unqueued import UnqueuedRow, UnqueuedRows
from pragmatic_ddd_sqlalchemy.durable.claim_tokens import new_claim_token
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.rows import ClaimRow, DeliveryId, QueueKey, claimed_delivery
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql, time_text


class _DueJob(UnqueuedRow):
    payload_bytes: int | None


class JobClaims:
    """Works in the caller's transaction."""

    def __init__(self, tables: DurableTables, queries: ClaimQueries, lease: dt.timedelta) -> None:
        self._queries = queries
        self._lease = lease
        self._unqueued = UnqueuedRows(tables)
        deliveries = BatchSql(tables.deliveries)
        self._find_queues = BatchSql(tables.queues).select(QueueKey, by="queue_key")
        self._read = deliveries.select(ClaimRow, by="id")
        self._take = deliveries.update("claim_token claim_at")

    def claim(
        self, connection: sa.Connection, group: Group, request: ClaimRequest
    ) -> list[ClaimedQueue]:
        """Claim due jobs. One that needs more than a claim gets a queue instead."""
        due = _within_byte_limit(self._lock_due(connection, group, request))
        token = new_claim_token(group.now)
        needs_queues = group.needs_queues(request)
        claims = {}
        for row in self._read.fetch(connection, self._free_ids(connection, due)):
            with contextlib.suppress(TypeError, ValueError):  # its queue's claim dead-letters it
                claims[row["id"]] = ClaimedQueue(
                    key=row["queue_key"],
                    subscriber=request.subscriber,
                    claim_token=token,
                    deliveries=[claimed_delivery(row)],
                    is_unqueued=not needs_queues,
                )
        self._unqueued.add_queues(connection, [row for row in due if row["id"] not in claims])
        lease_end = time_text(connection, group.now + self._lease)
        taken = [row for row in due if row["id"] in claims]
        for job in taken:
            job["claim_token"] = token
            job["claim_at"] = lease_end
        if needs_queues:
            queues = self._unqueued.add_queues(connection, taken)
            taken = [row for row in taken if queues[row["queue_key"]]["claim_token"] == token]
        else:
            leases = [
                {"id": row["id"], "claim_token": token, "claim_at": lease_end} for row in taken
            ]
            self._take.execute(connection, leases)
        return [claims[row["id"]] for row in taken]

    def add_queues(self, connection: sa.Connection, group: Group, request: ClaimRequest) -> int:
        """Give up to ``STEP_QUEUES`` due jobs their queues, and return their number."""
        due = self._lock_due(connection, group, attrs.evolve(request, limit=STEP_QUEUES))
        self._unqueued.add_queues(connection, due)
        return len(due)

    def _lock_due(
        self, connection: sa.Connection, group: Group, request: ClaimRequest
    ) -> list[_DueJob]:
        return as_rows(_DueJob, self._queries.run(connection, LOCK_DUE_UNQUEUED, group, request))

    def _free_ids(self, connection: sa.Connection, due: Sequence[_DueJob]) -> list[DeliveryId]:
        """Leave out the expired claims, and the jobs whose key another job's queue has."""
        keys = [QueueKey(queue_key=row["queue_key"]) for row in due]
        in_use = {queue["queue_key"] for queue in self._find_queues.fetch(connection, keys)}
        return [
            DeliveryId(id=row["id"])
            for row in due
            if row["claim_token"] is None and row["queue_key"] not in in_use
        ]


def _within_byte_limit(due: Sequence[_DueJob]) -> Sequence[_DueJob]:
    total_bytes = 0
    for count, row in enumerate(due, 1):
        total_bytes += row["payload_bytes"] or 0
        if total_bytes >= MAX_CLAIM_BYTES:
            return due[:count]
    return due
