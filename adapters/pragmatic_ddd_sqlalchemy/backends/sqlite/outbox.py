"""Outbox SQL for SQLite.

SQLite has one writer at a time, so no row is ever locked by another transaction. Times are UTC text
in the format of SQLAlchemy's ``DateTime``, with the millisecond precision of SQLite's clock.
"""

from collections.abc import Sequence
from typing import Any, Self

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.outbox_message import Reservation
from pragmatic_ddd_sqlalchemy.backends.interfaces.cdc import NEEDS_SERVER
from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import (
    Inserted,
    Locked,
    Statements,
    aggregates_json,
    insert_parameters,
    names_of,
    render_all,
)
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, render
from pragmatic_ddd_sqlalchemy.rows import CLAIMED_COLUMNS, Row, as_json, batches

# Returned durations are rounded to the clock's milliseconds, because a difference of Julian days is
# off by up to 40 microseconds.
#
# Shared SQL fragments. A fragment may refer to the ones after it.
FRAGMENTS = {
    "postponed_until": """strftime('%Y-%m-%d %H:%M:%f', 'now', printf('%+.6f seconds', min(3600.0,
        max(60.0, (julianday('now') - julianday(o.created_at)) * 86400.0)))) || '000'""",
    # The one-second tolerance separates a clock step from the delay between two clock readings.
    "ahead": """(o.claimed_at > {soon}
    OR (o.claim_token IS NULL AND o.failures = 0 AND o.created_at > {soon}))""",
    "soon": "(strftime('%Y-%m-%d %H:%M:%f', 'now', '+1 seconds') || '000')",
    "postponed": """(
    SELECT json_extract(value, '$.aggregate_type') AS aggregate_type,
        json_extract(value, '$.aggregate_id') AS aggregate_id
    FROM json_each(:batch)
) AS b
JOIN {outbox} AS o ON o.aggregate_type = b.aggregate_type AND o.aggregate_id = b.aggregate_id
WHERE o.status NOT IN ('SENT', 'SKIPPED') AND {waits} AND o.due_at > {now}""",
    "due_first": """(strftime('%Y-%m-%d %H:%M:%f', min(o.created_at, {now}),
    '-{backdating} seconds') || '000')""",
    "now": "(strftime('%Y-%m-%d %H:%M:%f', 'now') || '000')",
    "ids": "SELECT value FROM json_each(:batch)",
    "id_and_token": """(
    SELECT json_extract(value, '$.id') AS id, json_extract(value, '$.claim_token') AS claim_token
    FROM json_each(:batch)
) AS b""",
    "failed_tries": """(
    SELECT json_extract(value, '$.id') AS id, json_extract(value, '$.claim_token') AS claim_token,
        json_extract(value, '$.error') AS error, json_extract(value, '$.counted') AS counted,
        json_extract(value, '$.retry_in') AS retry_in
    FROM json_each(:batch)
) AS b""",
    "waits": "o.status = 'PENDING' AND o.claim_token IS NULL AND o.failures = 0",
}

_LOCK_DUE = """
SELECT o.id, o.aggregate_type, o.aggregate_id, o.due_at,
    o.status = 'PROCESSING' OR o.claim_token IS NOT NULL AS expired, o.attempts > 0 AS tried,
    length(CAST(o.payload AS BLOB)) AS payload_bytes
FROM {outbox} AS o
WHERE o.status IN ('PENDING', 'PROCESSING') AND o.due_at <= {now}
    AND o.claim_token IS NOT :confirmed
    AND (
        SELECT p.id FROM {outbox} AS p INDEXED BY {hindered}
        WHERE p.aggregate_type = o.aggregate_type AND p.aggregate_id = o.aggregate_id
            AND p.id < o.id AND p.status NOT IN ('SENT', 'SKIPPED')
            AND (p.status <> 'PENDING' OR p.failures > 0 OR p.claim_token IS NOT NULL)
            AND p.claim_token IS NOT :confirmed
        LIMIT 1
    ) IS NULL {only}
ORDER BY o.due_at, o.id LIMIT :limit
"""
_ONLY_JOBS = """AND CASE WHEN o.event_type IN (SELECT value FROM json_each(:batch)) THEN (
    SELECT p.event_type FROM {outbox} AS p
    WHERE p.aggregate_type = o.aggregate_type AND p.aggregate_id = o.aggregate_id
        AND p.status NOT IN ('SENT', 'SKIPPED')
    ORDER BY p.id LIMIT 1
) IN (SELECT value FROM json_each(:batch)) END"""

STATEMENTS = Statements(
    lock_due=_LOCK_DUE.replace(" {only}", ""),
    lock_due_jobs=_LOCK_DUE.replace("{only}", _ONLY_JOBS),
    lock_ids="""
SELECT o.id, o.aggregate_type, o.aggregate_id, o.due_at, 0 AS expired, 0 AS tried,
    0 AS payload_bytes
FROM {outbox} AS o WHERE o.id IN ({ids}) AND {waits}
ORDER BY o.id
""",
    unclaimed="SELECT o.id FROM {outbox} AS o WHERE o.id IN ({ids}) AND {waits}",
    find_sendable="""
SELECT o.id FROM {outbox} AS o
WHERE o.id IN ({ids})
    AND CASE WHEN o.status IN ('PENDING', 'PROCESSING') AND o.failures = 0 THEN o.id = (
        SELECT p.id FROM {outbox} AS p
        WHERE p.aggregate_type = o.aggregate_type AND p.aggregate_id = o.aggregate_id
            AND p.status NOT IN ('SENT', 'SKIPPED')
        ORDER BY p.id LIMIT 1
    ) END
LIMIT 1
""",
    lock_stragglers="""
SELECT o.id, a.due_at
FROM (
    SELECT json_extract(value, '$.aggregate_type') AS aggregate_type,
        json_extract(value, '$.aggregate_id') AS aggregate_id,
        json_extract(value, '$.top') AS top, json_extract(value, '$.due_at') AS due_at
    FROM json_each(:aggregates)
) AS a
JOIN {outbox} AS o ON o.aggregate_type = a.aggregate_type AND o.aggregate_id = a.aggregate_id
WHERE o.status NOT IN ('SENT', 'SKIPPED') AND o.id < a.top AND {waits} AND o.due_at > a.due_at
ORDER BY o.id LIMIT :limit
""",
    move_due="""
UPDATE {outbox} AS o SET due_at = b.due_at
FROM (
    SELECT json_extract(value, '$.id') AS id, json_extract(value, '$.due_at') AS due_at
    FROM json_each(:batch)
) AS b
WHERE o.id = b.id
""",
    lock_due_again="""
SELECT o.id FROM (
    SELECT h.id, h.status, h.due_at FROM {outbox} AS h INDEXED BY {hindered}
    WHERE h.status NOT IN ('SENT', 'SKIPPED')
        AND (h.status <> 'PENDING' OR h.failures > 0 OR h.claim_token IS NOT NULL)
    LIMIT :limit
) AS o
WHERE o.status <> 'FAILED' AND o.due_at
    BETWEEN strftime('%Y-%m-%d %H:%M:%f', 'now', '-{backdating} seconds') || '000' AND {now}
""",
    backdate="""
UPDATE {outbox} AS o
SET due_at = strftime('%Y-%m-%d %H:%M:%f', o.due_at, '-{backdating} seconds') || '000'
WHERE o.id IN ({ids})
""",
    mark_sent="""
UPDATE {outbox} AS o
SET status = 'SENT', sent_at = COALESCE(o.sent_at, {now}), last_error = NULL,
    receipt = CASE WHEN o.status = 'SENT' THEN o.receipt ELSE b.receipt END
FROM (
    SELECT json_extract(value, '$.id') AS id, json_extract(value, '$.claim_token') AS claim_token,
        json_extract(value, '$.receipt') AS receipt
    FROM json_each(:batch)
) AS b
WHERE o.id = b.id AND o.claim_token = b.claim_token
    AND o.status IN ('PENDING', 'PROCESSING', 'SENT')
""",
    release="""
UPDATE {outbox} AS o
SET status = 'PENDING', claim_token = NULL, due_at = {due_first}
FROM {id_and_token}
WHERE o.id = b.id AND o.claim_token = b.claim_token AND o.status IN ('PENDING', 'PROCESSING')
""",
    count_attempt="""
UPDATE {outbox} AS o SET attempts = o.attempts + 1
FROM {id_and_token}
WHERE o.id = b.id AND o.claim_token = b.claim_token AND o.status = 'PROCESSING'
""",
    retry_later="""
UPDATE {outbox} AS o
SET status = 'PENDING', claim_token = NULL, attempts = o.attempts + b.counted,
    failures = o.failures + 1, last_error = b.error,
    due_at = strftime('%Y-%m-%d %H:%M:%f', 'now',
        printf('%+.6f seconds', min(b.retry_in, :horizon))) || '000'
FROM {failed_tries}
WHERE o.id = b.id AND o.claim_token = b.claim_token AND o.status IN ('PENDING', 'PROCESSING')
""",
    mark_failed="""
UPDATE {outbox} AS o
SET status = 'FAILED', claim_token = NULL, attempts = o.attempts + b.counted,
    failures = o.failures + 1, last_error = b.error
FROM {failed_tries}
WHERE o.id = b.id AND o.claim_token = b.claim_token AND o.status IN ('PENDING', 'PROCESSING')
""",
    lock_blocked="""
SELECT o.id, o.aggregate_type, o.aggregate_id
FROM (
    SELECT d.id, d.aggregate_type, d.aggregate_id FROM {outbox} AS d
    WHERE d.status IN ('PENDING', 'PROCESSING') AND d.due_at <= {now}
    ORDER BY d.due_at, d.id LIMIT :limit
) AS due
JOIN {outbox} AS o ON o.id = due.id
WHERE {waits} AND (
    SELECT f.id FROM {outbox} AS f INDEXED BY {hindered}
    WHERE f.aggregate_type = due.aggregate_type AND f.aggregate_id = due.aggregate_id
        AND f.id < due.id AND f.status NOT IN ('SENT', 'SKIPPED')
        AND (f.status <> 'PENDING' OR f.failures > 0 OR f.claim_token IS NOT NULL)
        AND f.status = 'FAILED'
    LIMIT 1
) IS NOT NULL
""",
    lock_blockers="""
SELECT f.id, f.aggregate_type, f.aggregate_id
FROM (
    SELECT json_extract(value, '$.aggregate_type') AS aggregate_type,
        json_extract(value, '$.aggregate_id') AS aggregate_id
    FROM json_each(:batch)
) AS b
JOIN {outbox} AS f INDEXED BY {hindered}
    ON f.aggregate_type = b.aggregate_type AND f.aggregate_id = b.aggregate_id
WHERE f.status NOT IN ('SENT', 'SKIPPED')
    AND (f.status <> 'PENDING' OR f.failures > 0 OR f.claim_token IS NOT NULL)
    AND f.status = 'FAILED'
""",
    postpone="UPDATE {outbox} AS o SET due_at = {postponed_until} WHERE o.id IN ({ids})",
    find_reschedulable="""
SELECT (
    SELECT o.id FROM {outbox} AS o
    WHERE o.status IN ('PENDING', 'PROCESSING') AND o.due_at <= {now}
    ORDER BY o.due_at, o.id LIMIT 1
) AS due, (
    SELECT o.id FROM {outbox} AS o
    WHERE o.status IN ('PENDING', 'PROCESSING') AND o.due_at
        > strftime('%Y-%m-%d %H:%M:%f', 'now', printf('%+.6f seconds', :horizon)) || '000'
    ORDER BY o.due_at, o.id LIMIT 1
) AS beyond_horizon, (
    SELECT min(o.id) FROM (
        SELECT d.id, d.claimed_at, d.created_at, d.claim_token, d.failures
        FROM {outbox} AS d
        WHERE d.status IN ('PENDING', 'PROCESSING') AND d.due_at > {now}
        ORDER BY d.due_at, d.id LIMIT :limit
    ) AS o WHERE {ahead}
) AS future_dated
""",
    lock_beyond_horizon="""
SELECT o.id FROM {outbox} AS o
WHERE o.status IN ('PENDING', 'PROCESSING') AND o.due_at
    > strftime('%Y-%m-%d %H:%M:%f', 'now', printf('%+.6f seconds', :horizon)) || '000'
ORDER BY o.due_at, o.id LIMIT :limit
""",
    lock_future_dated="""
SELECT o.id
FROM (
    SELECT d.id, d.claimed_at, d.created_at, d.claim_token, d.failures FROM {outbox} AS d
    WHERE d.status IN ('PENDING', 'PROCESSING') AND d.due_at > {now}
    ORDER BY d.due_at, d.id LIMIT :limit
) AS o
WHERE {ahead}
""",
    reset_due="""
UPDATE {outbox} AS o
SET due_at = CASE WHEN o.claim_token IS NULL THEN {due_first}
        ELSE strftime('%Y-%m-%d %H:%M:%f', 'now', printf('%+.6f seconds', min(:horizon,
            (julianday(o.due_at) - julianday(o.claimed_at)) * 86400.0))) || '000' END,
    claimed_at = CASE WHEN o.claim_token IS NOT NULL THEN {now} END,
    created_at = min(o.created_at, {now})
WHERE o.id IN ({ids})
""",
    next_due="""
SELECT round((julianday(o.due_at) - julianday('now')) * 86400.0, 3) AS seconds FROM {outbox} AS o
WHERE o.status IN ('PENDING', 'PROCESSING') AND o.due_at > {now}
ORDER BY o.due_at LIMIT 1
""",
    backlog="""
SELECT count(CASE WHEN o.status = 'PENDING' THEN 1 END) AS pending,
    count(CASE WHEN o.status = 'PROCESSING' THEN 1 END) AS processing,
    count(CASE WHEN o.status = 'FAILED' THEN 1 END) AS failed,
    round((julianday('now') - julianday(min(CASE WHEN o.status <> 'FAILED' THEN o.created_at END)))
        * 86400.0, 3) AS oldest_age,
    round((julianday('now') - julianday(min(CASE
        WHEN o.status <> 'FAILED' AND o.attempts > 0 AND o.failures > 0 THEN o.created_at END)))
        * 86400.0, 3) AS failing_age,
    0 AS has_unconfirmed
FROM {outbox} AS o WHERE o.status NOT IN ('SENT', 'SKIPPED')
""",
    list_failed="""
SELECT {entry_columns} FROM {outbox} AS o WHERE o.status = 'FAILED' AND o.id > :after_id
ORDER BY o.id LIMIT :limit
""",
    find="SELECT {entry_columns} FROM {outbox} AS o WHERE o.message_id = :message_id",
    lock_dead_letters="""
SELECT o.id, o.aggregate_type, o.aggregate_id FROM {outbox} AS o
WHERE o.message_id IN ({ids})
    AND (o.status = 'FAILED' OR (:also_skipped AND o.status = 'SKIPPED' AND o.headers <> :erased))
ORDER BY o.id
""",
    replay="""
UPDATE {outbox} AS o
SET status = 'PENDING', attempts = 0, failures = 0, claim_token = NULL, sent_at = NULL,
    due_at = {due_first}
WHERE o.id IN ({ids})
""",
    skip="""
UPDATE {outbox} AS o
SET status = 'SKIPPED', sent_at = {now},
    last_error = substr(:note || COALESCE(' | ' || o.last_error, ''), 1, :length)
WHERE o.id IN ({ids})
""",
    lock_postponed="SELECT o.id FROM {postponed}",
    find_postponed="SELECT o.id FROM {postponed} LIMIT 1",
    wake="UPDATE {outbox} AS o SET due_at = {due_first} WHERE o.id IN ({ids})",
    lock_purgeable="""
SELECT o.id, o.receipt FROM {outbox} AS o
WHERE o.sent_at IS NOT NULL AND o.status IN ('SENT', 'SKIPPED') AND o.sent_at
    <= strftime('%Y-%m-%d %H:%M:%f', 'now', printf('%+.6f seconds', -:older_than)) || '000'
ORDER BY o.sent_at LIMIT :limit
""",
    delete="DELETE FROM {outbox} WHERE id IN ({ids})",
)


# CASE short-circuits. With AND, the search for an older row would always run.
_INSERT = """
INSERT INTO {outbox} (message_id, aggregate_type, aggregate_id, aggregate_version, event_index,
    event_type, event_version, payload, headers, status, attempts, failures, due_at,
    claim_token, claimed_at, created_at)
SELECT n.message_id, n.aggregate_type, n.aggregate_id, n.aggregate_version, n.event_index,
    n.event_type, n.event_version, n.payload, n.headers, 'PENDING', 0, 0,
    strftime('%Y-%m-%d %H:%M:%f', 'now',
        printf('%+.6f seconds', CASE WHEN n.owned THEN :grace ELSE -:backdating END)) || '000',
    CASE WHEN n.owned THEN :claim_token END,
    CASE WHEN n.owned THEN {now} END,
    {now}
FROM (
    SELECT b.*, CASE WHEN b.ownable THEN (
            SELECT p.id FROM {outbox} AS p
            WHERE p.aggregate_type = b.aggregate_type AND p.aggregate_id = b.aggregate_id
                AND p.status NOT IN ('SENT', 'SKIPPED') AND p.claim_token IS NOT :claim_token
            LIMIT 1
        ) IS NULL ELSE 0 END AS owned
    FROM (
        SELECT key AS place, json_extract(value, '$.ownable') AS ownable,
            json_extract(value, '$.message_id') AS message_id,
            json_extract(value, '$.aggregate_type') AS aggregate_type,
            json_extract(value, '$.aggregate_id') AS aggregate_id,
            json_extract(value, '$.aggregate_version') AS aggregate_version,
            json_extract(value, '$.event_index') AS event_index,
            json_extract(value, '$.event_type') AS event_type,
            json_extract(value, '$.event_version') AS event_version,
            json_extract(value, '$.payload') AS payload,
            json_extract(value, '$.headers') AS headers
        FROM json_each(:batch)
    ) AS b
) AS n
ORDER BY n.place
RETURNING message_id, id, claim_token
"""

_TAKE = """
WITH mine (id, place) AS MATERIALIZED (
    SELECT json_extract(value, '$.id'), json_extract(value, '$.place') FROM json_each(:batch)
), aggregates (place, aggregate_type, aggregate_id, top) AS MATERIALIZED (
    SELECT json_extract(value, '$.place'), json_extract(value, '$.aggregate_type'),
        json_extract(value, '$.aggregate_id'), json_extract(value, '$.top')
    FROM json_each(:aggregates)
), gaps (place, id) AS MATERIALIZED (
    SELECT a.place, (
        SELECT p.id FROM {outbox} AS p
        WHERE p.aggregate_type = a.aggregate_type AND p.aggregate_id = a.aggregate_id
            AND p.id < a.top AND p.status NOT IN ('SENT', 'SKIPPED')
            AND p.claim_token IS NOT :confirmed
            AND p.id NOT IN (SELECT mine.id FROM mine)
        ORDER BY p.id LIMIT 1
    )
    FROM aggregates AS a
)
UPDATE {outbox} AS o
SET status = 'PROCESSING', claim_token = :claim_token, claimed_at = {now},
    due_at = strftime('%Y-%m-%d %H:%M:%f', 'now', printf('%+.6f seconds', :lease)) || '000'
FROM mine JOIN gaps ON gaps.place = mine.place
WHERE o.id = mine.id AND (gaps.id IS NULL OR mine.id < gaps.id)
RETURNING {returned_columns}, round((julianday('now') - julianday(created_at)) * 86400.0, 3)
"""

_POSTPONE_SUCCESSORS = """
UPDATE {outbox} AS o SET due_at = {postponed_until}
WHERE o.id IN (
    SELECT o.id FROM {outbox} AS f
    JOIN {outbox} AS o ON o.aggregate_type = f.aggregate_type
        AND o.aggregate_id = f.aggregate_id AND o.id > f.id
    WHERE f.id IN ({ids}) AND f.status = 'FAILED'
        AND o.status NOT IN ('SENT', 'SKIPPED') AND {waits}
)
"""


@attrs.frozen(kw_only=True)
class SqliteDialect:
    """The SQL for one outbox table in SQLite."""

    statements: Statements[Sql]
    lock_due_from: Sql | None = None
    find_due: Sql | None = None
    claim_one: Sql | None = None
    _insert: Sql
    _take: Sql
    _postpone_successors: Sql

    @classmethod
    def for_table(cls, table: sa.Table, dialect: sa.Dialect, backdating: int = 0) -> Self:
        """Build the statements for a table."""
        # RETURNING cannot use the table alias.
        returned = {"returned_columns": ", ".join(CLAIMED_COLUMNS)}
        names = FRAGMENTS | returned | names_of(table, dialect, backdating)
        return cls(
            statements=render_all(STATEMENTS, names),
            insert=render(_INSERT, names),
            take=render(_TAKE, names),
            postpone_successors=render(_POSTPONE_SUCCESSORS, names),
        )

    def insert(
        self,
        connection: sa.Connection,
        rows: Sequence[dict[str, Any]],
        reservation: Reservation | None,
        backdating: int = 0,
    ) -> dict[str, Inserted]:
        parameters = insert_parameters(rows, reservation) | {"backdating": backdating}
        inserted = self._insert.execute(connection, parameters)
        # SQLite 3.40 evaluates RETURNING claim_token IS NOT NULL to 1 for a selected NULL.
        return {
            row.message_id: Inserted(id=row.id, owned=row.claim_token is not None)
            for row in inserted
        }

    def insert_unconfirmed(
        self, connection: sa.Connection, rows: Sequence[dict[str, Any]]
    ) -> dict[str, Inserted]:
        raise ConfigurationError([NEEDS_SERVER])

    def take(
        self,
        connection: sa.Connection,
        locked: Locked,
        *,
        claim_token: str,
        lease_seconds: float,
        confirmed_token: str,
    ) -> Sequence[Row]:
        indexed = zip(locked.rows, locked.aggregate_indexes, strict=True)
        parameters = {
            "batch": as_json([{"id": row.id, "place": index} for row, index in indexed]),
            "aggregates": aggregates_json(locked),
            "claim_token": claim_token,
            "lease": lease_seconds,
            "confirmed": confirmed_token,
        }
        return self._take.execute(connection, parameters).all()

    def can_dead_letter_at_once(self, failures: Sequence[dict[str, Any]]) -> bool:
        return False

    def dead_letter(self, connection: sa.Connection, failures: Sequence[dict[str, Any]]) -> int:
        changed = sum(
            self.statements.mark_failed.execute(connection, {"batch": batch}).rowcount
            for batch in batches(failures)
        )
        ids = [failure["id"] for failure in failures]
        self._postpone_successors.execute(connection, {"batch": as_json(ids)})
        return changed
