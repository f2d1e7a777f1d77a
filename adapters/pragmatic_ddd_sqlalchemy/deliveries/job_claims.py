"""Claims the deliveries of jobs that have no queue row; see ``unqueued``."""

import contextlib
import datetime as dt
from collections.abc import Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import MAX_CLAIM_BYTES, Claim, ClaimedQueue, ClaimRequest
from pragmatic_ddd_sqlalchemy.deliveries.claim_queries import (
    LOCK_DUE_JOBS,
    LOCK_DUE_UNQUEUED,
    ClaimQueries,
)
from pragmatic_ddd_sqlalchemy.deliveries.fairness import STEP_QUEUES
from pragmatic_ddd_sqlalchemy.deliveries.unqueued import UnqueuedRow, UnqueuedRows
from pragmatic_ddd_sqlalchemy.durable.claim_tokens import new_claim_token
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.rows import ClaimRow, DeliveryId, StoredTime, claimed_delivery
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql, time_text


class _DueJob(ClaimRow, UnqueuedRow):
    payload_bytes: int | None
    has_queue: int | None
    first_queue_at: StoredTime | None
    next_job_at: StoredTime | None


class _Payload(DeliveryId):
    payload: str | None


class JobClaims:
    """Works in the caller's transaction."""

    def __init__(self, tables: DurableTables, queries: ClaimQueries, lease: dt.timedelta) -> None:
        self._queries = queries
        self._lease = lease
        self._unqueued = UnqueuedRows(tables)
        deliveries = BatchSql(tables.deliveries)
        self._payloads = deliveries.select(_Payload, by="id")
        self._take = deliveries.update("claim_token claim_at")

    def claim(self, connection: sa.Connection, group: Group, request: ClaimRequest) -> Claim | None:
        """Claim due jobs. Return ``None`` if it is the turn of the subscriber's queues."""
        locked = as_rows(_DueJob, self._queries.run(connection, LOCK_DUE_JOBS, group, request))
        claimed = self._claim_or_add_queues(connection, group, request, _within_byte_limit(locked))
        if 0 < len(claimed) == len(locked) < request.limit:  # no other job is due
            times = locked[0]["first_queue_at"], locked[0]["next_job_at"]
            next_due = min(map(utc, filter(None, times)), default=None)
        else:
            next_due = self._queries.next_due(connection, group, request).first
        if next_due is None:
            return Claim(queues=claimed)
        if next_due <= group.now and not claimed:
            return None
        return Claim(queues=claimed, next_in=max(next_due - group.now, dt.timedelta()))

    def add_queues(self, connection: sa.Connection, group: Group, request: ClaimRequest) -> int:
        """Give up to ``STEP_QUEUES`` due jobs their queues, and return their number."""
        step = attrs.evolve(request, limit=STEP_QUEUES)
        due = as_rows(UnqueuedRow, self._queries.run(connection, LOCK_DUE_UNQUEUED, group, step))
        self._unqueued.add_queues(connection, due)
        return len(due)

    def _claim_or_add_queues(
        self, connection: sa.Connection, group: Group, request: ClaimRequest, due: Sequence[_DueJob]
    ) -> list[ClaimedQueue]:
        """An expired claim, an unreadable row and a key that is in use are left to a queue."""
        free = [job for job in due if job["claim_token"] is None and not job["has_queue"]]
        self._read_large_payloads(connection, free)
        token = new_claim_token(group.now)
        needs_queues = group.needs_queues(request)
        claims = {}
        for job in free:
            with contextlib.suppress(TypeError, ValueError):
                claims[job["id"]] = ClaimedQueue(
                    key=job["queue_key"],
                    subscriber=request.subscriber,
                    claim_token=token,
                    deliveries=[claimed_delivery(job)],
                    is_unqueued=not needs_queues,
                )
        self._unqueued.add_queues(connection, [job for job in due if job["id"] not in claims])
        lease_end = time_text(connection, group.now + self._lease)
        if not needs_queues:
            lease = {"claim_token": token, "claim_at": lease_end}
            self._take.execute(connection, [{"id": job_id, **lease} for job_id in claims])
            return list(claims.values())
        taken = [job for job in free if job["id"] in claims]
        for job in taken:
            job["claim_token"] = token
            job["claim_at"] = lease_end
        queues = self._unqueued.add_queues(connection, taken)
        return [claim for claim in claims.values() if queues[claim.key]["claim_token"] == token]

    def _read_large_payloads(self, connection: sa.Connection, jobs: Sequence[_DueJob]) -> None:
        large = {job["id"]: job for job in jobs if job["payload"] is None}
        for row in self._payloads.fetch(connection, [DeliveryId(id=job_id) for job_id in large]):
            large[row["id"]]["payload"] = row["payload"]


def _within_byte_limit(due: Sequence[_DueJob]) -> Sequence[_DueJob]:
    total_bytes = 0
    for count, job in enumerate(due, 1):
        total_bytes += job["payload_bytes"] or 0
        if total_bytes >= MAX_CLAIM_BYTES:
            return due[:count]
    return due
