"""Copies due outbox rows to their deliveries in one statement, on PostgreSQL (ADR 0036).

It takes only ordinary rows, for which the general path would neither warn nor deduplicate. Every
other row, and each later row of its aggregate, stays unchanged for the relay's claim. So a row is
marked as sent only in the commit that inserts all of its deliveries.

One snapshot is enough for the order. If it shows a predecessor as unsent although that has just
been sent, the successor merely waits for the claim.

An ordinary row has never been claimed, does not follow a later version of its aggregate, and has an
id that no subscriber has yet. That id is a generated UUIDv7, younger than both 3.5 days and half of
``durable.retention``. If the response to a copy is lost, its events are handled, but are missing
from the count of published events.
"""

import datetime as dt
import json
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any, TypedDict

import sqlalchemy as sa

from pragmatic_ddd.application.durable.config import BASE_RETENTION
from pragmatic_ddd.domain.identifiers import derived_uuid7_text
from pragmatic_ddd.ports.deliveries import (
    MAX_CLAIM_BYTES,
    ClaimedDelivery,
    ClaimedQueue,
    ClaimRequest,
)
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd.ports.outbox_copy import Copied, CopyRequest
from pragmatic_ddd.ports.outbox_message import Delivered
from pragmatic_ddd_sqlalchemy.backends.postgresql.doubtful_claims import DoubtfulClaims
from pragmatic_ddd_sqlalchemy.backends.postgresql.replanned_sql import ReplannedSql
from pragmatic_ddd_sqlalchemy.durable.claim_tokens import new_claim_token
from pragmatic_ddd_sqlalchemy.durable.new_rows import claimable_on_insert
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryMessage
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import BLOCKING, DUE, UNSENT
from pragmatic_ddd_sqlalchemy.primitives.sql import column_names, render
from pragmatic_ddd_sqlalchemy.rows import as_json, claimed_of, message_of

_MAX_ROWS = 1000
# Headers as the library writes them. A claim dead-letters a row whose headers are unreadable.
_STRING = r'"(?:[^"\\\u0001-\u001f]|\\["\\bfnrt]|\\u[0-9a-f]{4})*"'
_READABLE_HEADERS = rf"^\{{(?:{_STRING}: {_STRING}(?:, {_STRING}: {_STRING})*)?\}}$"

# The planner cannot see the values of the subqueries, and so prefers the index to a sort.
# `NULLIF(id, id) IS NULL` is always true, but reduces the estimate of the locked rows to one, so
# that the later steps look each row up by its key instead of scanning a table.
_LOCK_DUE = """
locked AS MATERIALIZED (
    SELECT *, sum(bytes) OVER (ORDER BY due_at, id) - bytes < CAST(:max_bytes AS bigint) AS fits
    FROM (SELECT * FROM (
        SELECT id, due_at, message_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            headers, octet_length(payload) AS bytes, status = 'PENDING' AND failures = 0
                AND num_nonnulls(claim_token, claimed_at, receipt) = 0 AS is_new
        FROM {outbox}
        WHERE {is_open} AND {has_current_plan} AND due_at <= (SELECT {now})
            AND (due_at, id) >= ((SELECT CAST('-infinity' AS timestamptz)), 0)
        ORDER BY due_at, id LIMIT (SELECT CAST(:limit AS integer)) FOR UPDATE SKIP LOCKED
    ) AS due LIMIT {max_rows}) AS b
    WHERE NULLIF(id, id) IS NULL
), subscribed AS MATERIALIZED (
    SELECT subscriber, event_type, delay_ms, is_ordered, CASE
        WHEN delay_ms = 0 AND subscriber NOT IN (
            SELECT subscriber FROM {subscriptions}
            WHERE consumer_group = {group} AND (is_paused <> 0 OR probe_at IS NOT NULL))
        THEN CAST((SELECT CAST(CAST(:claim_limits AS text) AS jsonb)) -> subscriber ->> event_type
            AS integer) END AS claim_limit
    FROM {subscriptions}
    WHERE consumer_group = {group} AND (event_type IN (SELECT event_type FROM locked)) IS TRUE
)"""

# An ordinary row is new and readable, has no delivery yet, follows neither an unqueued job nor a
# later version, and has a subscription for each declared subscriber. Its id is a recent UUIDv7; see
# ``_oldest_id``.
# `gap` is the oldest unsent row of an aggregate that is not among the ordinary rows.
_SELECT_ORDINARY = """
ordinary AS MATERIALIZED (
    SELECT id, aggregate_type, aggregate_id, max(id) OVER ({by_aggregate}) AS last_id
    FROM (
        SELECT *, max(aggregate_version) OVER ({by_aggregate} ORDER BY id) AS highest_version
        FROM locked WHERE fits
    ) AS o
    WHERE is_new AND bytes > 0 AND headers ~ CAST(:readable_headers AS text)
        AND message_id LIKE '________-____-7___-____-____________'
        AND message_id COLLATE "C" >= CAST(:oldest_id AS text)
        AND (SELECT bool_or(d.consumer_group = {group}) FROM {deliveries} AS d
            WHERE d.message_id = o.message_id) IS NOT TRUE
        AND NOT {follows_unqueued_job}
        AND (aggregate_version IS NULL OR aggregate_version = highest_version AND (
            SELECT bool_or({has_later_version}) FROM (
                SELECT {queue_key} AS queue_key, aggregate_version, message_id,
                    '' AS topic, NULL AS event_type
                FROM subscribed WHERE subscribed.event_type = o.event_type OFFSET 0
            ) AS b) IS NOT TRUE)
        AND event_type NOT IN (
            SELECT value ->> 1 FROM json_array_elements(CAST(:declared AS json))
            WHERE (value ->> 0, value ->> 1) NOT IN (SELECT subscriber, event_type FROM subscribed))
), with_gaps AS MATERIALIZED (
    SELECT id, min(CASE WHEN id = last_id THEN (
        SELECT p.id FROM {outbox} AS p
        WHERE p.aggregate_type = ANY (ARRAY[o.aggregate_type]) AND p.aggregate_id = o.aggregate_id
            AND p.id < o.id AND {is_unsent} AND p.id NOT IN (SELECT id FROM ordinary)
        ORDER BY p.aggregate_type, p.aggregate_id, p.id LIMIT 1
    ) END) OVER ({by_aggregate}) AS gap
    FROM ordinary AS o
)"""

# It writes the rows of ``NewRows``, and locks the queues in the same order. The update finds its
# rows by id, because a row may have changed between the snapshot and the lock.
_WRITE = """
sent AS (
    UPDATE {outbox} SET status = 'SENT', sent_at = {now}, claimed_at = {now}, last_error = NULL,
        claim_token = {claim_token}, receipt = CAST(:receipt AS text)
    WHERE id = ANY (ARRAY(SELECT id FROM with_gaps WHERE gap IS NULL OR id < gap))
    RETURNING id, created_at, {message_columns}
), copies AS MATERIALIZED (
    SELECT *, row_number() OVER in_queue - count(*) OVER (PARTITION BY queue_key) - 1 AS seq,
        bool_and(claim_limit IS NOT NULL AND NOT {has_borrowed_key}) OVER in_queue
            AND count(claim_limit) OVER (PARTITION BY subscriber ORDER BY id) <= claim_limit
            AS is_claimed
    FROM (
        SELECT sent.*, subscriber, claim_limit, {queue_key} COLLATE "C" AS queue_key,
            {now} + make_interval(secs => CASE WHEN delay_ms > 0 THEN delay_ms / 1e3
                ELSE dense_rank() OVER (ORDER BY id DESC) / -1e6 END) AS due_at
        FROM subscribed JOIN sent USING (event_type)
    ) AS b
    WINDOW in_queue AS (PARTITION BY queue_key ORDER BY id)
), reserved AS (
    INSERT INTO {queues} AS q (queue_key, consumer_group, subscriber, event_type, head, tail,
        claimed, claim_token, due_at)
    SELECT DISTINCT ON (queue_key) queue_key, {group}, subscriber, event_type, 0, -seq,
        count(*) FILTER (WHERE is_claimed) OVER (PARTITION BY queue_key),
        CASE WHEN is_claimed THEN {claim_token} END,
        CASE WHEN is_claimed THEN {now} + make_interval(secs => CAST(:lease AS float))
            ELSE due_at END
    FROM copies ORDER BY queue_key, id
    ON CONFLICT (queue_key) DO UPDATE SET tail = q.tail + excluded.tail
    RETURNING queue_key, tail, claimed, claim_token
), inserted AS (
    INSERT INTO {deliveries} ({message_columns}, consumer_group, subscriber, topic, queue_key, seq,
        status, attempts, failures, takeovers, is_started, created_at, status_at, due_at)
    SELECT {message_columns}, {group}, subscriber, '', queue_key, seq + CAST(
            (SELECT jsonb_object_agg(queue_key, tail) FROM reserved) ->> queue_key AS bigint),
        'PENDING', 0, 0, 0, 0, {now}, {now}, due_at
    FROM copies ORDER BY id
    RETURNING id, subscriber, queue_key, {message_columns}, seq < CAST((
        SELECT jsonb_object_agg(queue_key, claimed) FROM reserved WHERE claim_token = {claim_token}
    ) ->> queue_key AS bigint) AS is_claimed
)"""

# Behind a full batch, `next_in` considers only retries and leases, which must not wait for the end
# of a backlog. It includes locked rows, because only a claim ends a frozen relay's transaction.
_SUMMARIZE = """
result AS (
    SELECT batch.*, {suspension_marker} AS is_marked,
        (SELECT CAST(json_agg(event_type) AS text) FROM sent) AS event_types,
        (SELECT CAST(json_agg(json_build_array(
                id, 0, 0, {message_columns}, date_part('epoch', {now} - created_at)
            ) ORDER BY id) AS text) FROM sent WHERE CAST(:reads_messages AS boolean)) AS sent,
        (SELECT CAST(json_agg(json_build_array(id, subscriber, queue_key, {message_columns})
            ORDER BY id) AS text) FROM inserted WHERE is_claimed) AS claimed,
        (SELECT CAST(json_agg(DISTINCT subscriber) AS text) FROM inserted
            WHERE is_claimed IS NOT TRUE) AS waiting,
        date_part('epoch', CASE WHEN is_full THEN (
            SELECT min(due_at) FROM (
                SELECT status, due_at FROM {outbox} WHERE {is_blocking}
                ORDER BY aggregate_type, aggregate_id, id LIMIT (SELECT 10000)
            ) AS b WHERE status <> 'FAILED'
        ) WHEN {has_current_plan} THEN (
            SELECT due_at FROM {outbox} WHERE {is_open} AND id NOT IN (SELECT id FROM sent)
            ORDER BY due_at, id LIMIT 1
        ) END - {now}) AS next_in,
        CASE WHEN is_full THEN (
            SELECT event_type FROM {outbox} WHERE {is_open} AND due_at <= (SELECT {now})
            ORDER BY due_at DESC, id DESC LIMIT 1
        ) END AS last_in_line
    FROM (
        SELECT count(*) FILTER (WHERE fits) AS size,
            count(*) = CAST(:limit AS integer) OR bool_and(fits) IS FALSE AS is_full,
            date_part('epoch', {now} - max(due_at) FILTER (WHERE fits)) AS due_for
        FROM locked
    ) AS batch
)"""

_FRAGMENTS = {
    "by_aggregate": "PARTITION BY aggregate_id, aggregate_type",
    "claim_token": "CAST(:claim_token AS text)",
    "message_columns": ", ".join(column_names(DeliveryMessage)),
    "max_rows": str(_MAX_ROWS),
    "is_open": DUE,
    "is_unsent": UNSENT,
    "is_blocking": BLOCKING,
}


class _Summary(TypedDict):
    """The one row that the copy statement returns.

    The last four columns are JSON arrays, or NULL if those would be empty.
    """

    size: int
    is_full: bool
    due_for: float | None
    next_in: float | None
    last_in_line: str | None
    event_types: str | None
    sent: str | None
    claimed: str | None
    waiting: str | None


class CopyStatement:
    """Copies the due rows of one outbox to the deliveries of one consumer group. Thread-safe."""

    def __init__(
        self,
        tables: Mapping[str, sa.Table],
        fragments: Mapping[str, str],
        *,
        group: str,
        lease: dt.timedelta,
        in_doubt: DoubtfulClaims,
        store_fields: frozenset[str],
    ) -> None:
        self.store_fields = store_fields
        self._group = group
        self._lease_seconds = lease.total_seconds()
        self._in_doubt = in_doubt
        ctes = f"{_LOCK_DUE}, {_SELECT_ORDINARY}, {_WRITE}, {_SUMMARIZE}"
        self._sql = ReplannedSql[_Summary](render(ctes, {**_FRAGMENTS, **fragments}).text, tables)

    def copy(
        self,
        connection: sa.Connection,
        request: CopyRequest,
        claims: Sequence[ClaimRequest],
        *,
        declared: Collection[tuple[str, str]],
        now: dt.datetime,
        retention: dt.timedelta,
    ) -> Copied:
        token = new_claim_token(now)
        claim_limits = {
            claim.subscriber: dict.fromkeys(claimable_on_insert(claim), claim.limit)
            for claim in claims
        }
        parameters = {
            "group": self._group,
            "limit": min(request.limit, _MAX_ROWS),
            "max_bytes": min(request.max_bytes, MAX_CLAIM_BYTES),
            "reads_messages": request.reads_messages,
            "readable_headers": _READABLE_HEADERS,
            "oldest_id": _oldest_id(now, retention),
            "declared": as_json(list(declared)),
            "claim_limits": as_json(claim_limits),
            "claim_token": token,
            "lease": self._lease_seconds,
            "receipt": STORED_RECEIPT,
        }
        started = time.monotonic()
        with self._in_doubt.watching(token):
            (summary,) = self._sql.fetch(connection, parameters)
        event_types = _items(summary["event_types"])
        next_in = summary["next_in"]
        has_due_row = next_in is not None and next_in <= 0
        return Copied(
            event_types=event_types,
            sent=[_delivered(row, token, started) for row in _items(summary["sent"])],
            queues=_queues(_items(summary["claimed"]), token, started + self._lease_seconds),
            waiting=_items(summary["waiting"]),
            needs_claim=has_due_row or len(event_types) < summary["size"],
            is_full=summary["is_full"],
            next_in=None if next_in is None else dt.timedelta(seconds=next_in),
            last_in_line=summary["last_in_line"],
            due_for=dt.timedelta(seconds=summary["due_for"] or 0),
        )


def _oldest_id(now: dt.datetime, retention: dt.timedelta) -> str:
    """Return the UUIDv7 from which on the check for a delivery also covers the derived ids.

    An event gets a derived id only if another delivery has its own id; see ``deduplication``. The
    server cannot compute that id. But the other delivery is younger than the id that they share, so
    it is still there unless that id is older than the retention. Half of it allows for clock skew.
    """
    return derived_uuid7_text(now - min(retention, BASE_RETENTION) / 2)


def _items(array: str | None) -> list[Any]:
    return [] if array is None else list(json.loads(array))


def _delivered(row: Sequence[Any], token: str, started: float) -> Delivered:
    claimed = claimed_of(
        row, claim_token=token, claimed_at=started, deadline=started, taken_over=False
    )
    return Delivered(claimed=claimed, receipt=STORED_RECEIPT)


def _queues(rows: Sequence[Sequence[Any]], token: str, deadline: float) -> list[ClaimedQueue]:
    by_queue: dict[tuple[str, str], list[ClaimedDelivery]] = {}
    for row_id, subscriber, key, *message in rows:
        delivery = ClaimedDelivery(id=row_id, queue_key=key, message=message_of(message))
        by_queue.setdefault((key, subscriber), []).append(delivery)
    return [
        ClaimedQueue(
            key=key,
            subscriber=subscriber,
            claim_token=token,
            deadline=deadline,
            deliveries=deliveries,
        )
        for (key, subscriber), deliveries in by_queue.items()
    ]
