"""Outbox SQL for PostgreSQL.

Times use ``clock_timestamp()``. ``now()`` is the start of the transaction, which can precede that
of the transaction whose lock it waited for. In a subquery, ``clock_timestamp()`` is evaluated once,
which allows a range scan of the partial index on the due time.

The planner expects 100 rows in any JSON batch, and would rather scan several thousand rows than
look these up. ``NULLIF(x, x) IS NULL`` is always true, but reduces that estimate to one row. Other
conditions on the rows of a batch are wrapped in CASE, so that they match no partial index: if that
index was empty at the last ANALYZE, the planner would read all of it.
"""

from collections.abc import Sequence
from typing import Any, Self

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.outbox_message import Reservation
from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import (
    Inserted,
    Locked,
    Statements,
    claimable_on_insert,
    insert_parameters,
    names_of,
    render_all,
    reservation_parameters,
)
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, render
from pragmatic_ddd_sqlalchemy.rows import Row, batches
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT

# Shared SQL fragments. A fragment may refer to the ones after it.
FRAGMENTS = {
    "mark": f"TIMESTAMPTZ '{UNCONFIRMED_AT.date()} UTC'",
    "postponed_of_b": """SELECT o.id FROM {unsent_of_b}
    AND CASE WHEN {waits} AND o.due_at > clock_timestamp() THEN true ELSE false END""",
    # For a LATERAL subquery with a lock or a limit. A join could read every unsent row.
    "unsent_of_b": """{outbox} AS o
    WHERE o.aggregate_type = ANY (ARRAY[b.aggregate_type]) AND o.aggregate_id = b.aggregate_id
        AND o.status NOT IN ('SENT', 'SKIPPED')""",
    "in_index_order": "ORDER BY o.aggregate_type, o.aggregate_id, o.id",
    # No limit, but the planner expects a tenth of the rows, and so prefers an index to a sort.
    "all_by_index": "LIMIT (SELECT CAST(NULL AS bigint))",
    "few_aggregates": "NULLIF(b.aggregate_id, b.aggregate_id) IS NULL",
    "few_ids": "NULLIF(b.id, b.id) IS NULL",
    "aggregates": """json_to_recordset(CAST(:batch AS json))
    AS b (aggregate_type text, aggregate_id text)""",
    "ids": "SELECT CAST(value AS bigint) FROM ({texts}) AS b",
    "texts": """SELECT value FROM json_array_elements_text(CAST(:batch AS json))
    WHERE NULLIF(value, value) IS NULL""",
    "still_waits": "CASE WHEN {waits} THEN true ELSE false END",
    "waits": "o.status = 'PENDING' AND o.claim_token IS NULL AND o.failures = 0",
    "is_open": "CASE WHEN o.status IN ('PENDING', 'PROCESSING') THEN true ELSE false END",
    # The one-second tolerance separates a clock step from the delay between two clock readings.
    "ahead": """(o.claimed_at > clock_timestamp() + interval '1 second'
    OR (o.claim_token IS NULL AND o.failures = 0
        AND o.created_at > clock_timestamp() + interval '1 second'))""",
    "postponed_until": """clock_timestamp() + LEAST(
    GREATEST(clock_timestamp() - o.created_at, interval '1 minute'), interval '1 hour')""",
    "due_first": "LEAST(o.created_at, clock_timestamp()) - interval '{backdating} seconds'",
    "has_just_become_due": """CASE WHEN o.status IN ('PENDING', 'PROCESSING') THEN o.due_at
    BETWEEN clock_timestamp() - interval '{backdating} seconds' AND clock_timestamp() END""",
}

# lock_due hashes the aggregates that have a blocking row, and probes only their rows. Probes can be
# expensive: while a long transaction keeps dead tuples alive, each probe of a hot aggregate scans
# all of them. With 10,000 or more blocking rows, every row is probed instead. The CASE stops the
# planner from rewriting this into joins with a bad order or bad estimates. The ORDER BY forces an
# index scan for the blocking rows. Sent rows keep their token, so the planner assumes that most
# unsent rows have one, and would expect a table scan to reach the limit early.
_LOCK_DUE = """
WITH hindered AS MATERIALIZED (
    SELECT h.aggregate_type, h.aggregate_id FROM {outbox} AS h
    WHERE h.status NOT IN ('SENT', 'SKIPPED')
        AND (h.status <> 'PENDING' OR h.failures > 0 OR h.claim_token IS NOT NULL)
        AND h.claim_token IS DISTINCT FROM CAST(:confirmed AS text)
    ORDER BY h.aggregate_type, h.aggregate_id, h.id LIMIT 10000
)
SELECT o.id, o.aggregate_type, o.aggregate_id, o.due_at,
    o.status = 'PROCESSING' OR o.claim_token IS NOT NULL AS expired, o.attempts > 0 AS tried,
    octet_length(o.payload) AS payload_bytes
FROM {outbox} AS o
WHERE o.status IN ('PENDING', 'PROCESSING') AND o.due_at <= (SELECT clock_timestamp())
    AND o.claim_token IS DISTINCT FROM CAST(:confirmed AS text)
    AND CASE WHEN (SELECT count(*) FROM hindered) = 10000
        OR (o.aggregate_type, o.aggregate_id) IN (SELECT * FROM hindered)
    THEN NOT EXISTS (
        SELECT 1 FROM {outbox} AS p
        WHERE p.aggregate_type = o.aggregate_type AND p.aggregate_id = o.aggregate_id
            AND p.id < o.id AND p.status NOT IN ('SENT', 'SKIPPED')
            AND (p.status <> 'PENDING' OR p.failures > 0 OR p.claim_token IS NOT NULL)
            AND p.claim_token IS DISTINCT FROM CAST(:confirmed AS text)
    ) ELSE true END {only}
ORDER BY o.due_at, o.id LIMIT :limit
FOR UPDATE OF o SKIP LOCKED
"""
_ONLY_JOBS = """AND CASE WHEN o.event_type IN ({texts}) THEN (
    SELECT p.event_type FROM {outbox} AS p
    WHERE p.aggregate_type = ANY (ARRAY[o.aggregate_type]) AND p.aggregate_id = o.aggregate_id
        AND p.status NOT IN ('SENT', 'SKIPPED')
    ORDER BY p.aggregate_type, p.aggregate_id, p.id LIMIT 1
) IN ({texts}) ELSE false END"""

STATEMENTS = Statements(
    lock_due=_LOCK_DUE.replace(" {only}", ""),
    lock_due_jobs=_LOCK_DUE.replace("{only}", _ONLY_JOBS),
    lock_ids="""
SELECT o.id, o.aggregate_type, o.aggregate_id, o.due_at, false AS expired, false AS tried,
    0 AS payload_bytes
FROM {outbox} AS o
WHERE o.id IN ({ids}) AND {still_waits}
ORDER BY o.id
FOR UPDATE OF o SKIP LOCKED
""",
    unclaimed="SELECT o.id FROM {outbox} AS o WHERE o.id IN ({ids}) AND {still_waits}",
    find_sendable="""
SELECT b.id FROM {outbox} AS b
WHERE b.id IN ({ids})
    AND CASE WHEN b.status IN ('PENDING', 'PROCESSING') AND b.failures = 0
    THEN b.id = (SELECT o.id FROM {unsent_of_b} {in_index_order} LIMIT 1) ELSE false END
LIMIT 1
""",
    lock_stragglers="""
SELECT o.id, b.due_at
FROM json_to_recordset(CAST(:aggregates AS json))
    AS b (aggregate_type text, aggregate_id text, top bigint, due_at timestamptz),
LATERAL (
    SELECT o.id FROM {unsent_of_b} AND o.id < b.top AND {still_waits} AND o.due_at > b.due_at
    {in_index_order} LIMIT :limit FOR UPDATE OF o SKIP LOCKED
) AS o
WHERE {few_aggregates}
ORDER BY o.id LIMIT :limit
""",
    move_due="""
UPDATE {outbox} AS o SET due_at = b.due_at
FROM json_to_recordset(CAST(:batch AS json)) AS b (id bigint, due_at timestamptz)
WHERE o.id = b.id AND {few_ids}
""",
    lock_due_again="""
SELECT o.id FROM {outbox} AS o
WHERE o.id = ANY (ARRAY(
    SELECT o.id FROM (
        SELECT h.id, h.status, h.due_at FROM {outbox} AS h
        WHERE h.status NOT IN ('SENT', 'SKIPPED')
            AND (h.status <> 'PENDING' OR h.failures > 0 OR h.claim_token IS NOT NULL)
        ORDER BY h.aggregate_type, h.aggregate_id, h.id LIMIT :limit
    ) AS o WHERE {has_just_become_due}
)) AND {has_just_become_due}
FOR UPDATE OF o SKIP LOCKED
""",
    backdate="""
UPDATE {outbox} AS o SET due_at = o.due_at - interval '{backdating} seconds' WHERE o.id IN ({ids})
""",
    mark_sent="""
UPDATE {outbox} AS o
SET status = 'SENT', sent_at = COALESCE(o.sent_at, clock_timestamp()), last_error = NULL,
    receipt = CASE WHEN o.status = 'SENT' THEN o.receipt ELSE b.receipt END
FROM json_to_recordset(CAST(:batch AS json)) AS b (id bigint, claim_token text, receipt text)
WHERE o.id = b.id AND o.claim_token = b.claim_token
    AND o.status IN ('PENDING', 'PROCESSING', 'SENT') AND {few_ids}
""",
    release="""
UPDATE {outbox} AS o
SET status = 'PENDING', claim_token = NULL, due_at = {due_first}
FROM json_to_recordset(CAST(:batch AS json)) AS b (id bigint, claim_token text)
WHERE o.id = b.id AND o.claim_token = b.claim_token AND {is_open} AND {few_ids}
""",
    count_attempt="""
UPDATE {outbox} AS o SET attempts = o.attempts + 1
FROM json_to_recordset(CAST(:batch AS json)) AS b (id bigint, claim_token text)
WHERE {is_open} AND o.id = b.id AND o.claim_token = b.claim_token AND {few_ids}
""",
    retry_later="""
UPDATE {outbox} AS o
SET status = 'PENDING', claim_token = NULL, attempts = o.attempts + b.counted,
    failures = o.failures + 1, last_error = b.error,
    due_at = clock_timestamp() + make_interval(secs => LEAST(b.retry_in, CAST(:horizon AS float)))
FROM json_to_recordset(CAST(:batch AS json))
    AS b (id bigint, claim_token text, error text, counted integer, retry_in float)
WHERE o.id = b.id AND o.claim_token = b.claim_token AND {is_open} AND {few_ids}
""",
    mark_failed="""
UPDATE {outbox} AS o
SET status = 'FAILED', claim_token = NULL, attempts = o.attempts + b.counted,
    failures = o.failures + 1, last_error = b.error
FROM json_to_recordset(CAST(:batch AS json))
    AS b (id bigint, claim_token text, error text, counted integer)
WHERE o.id = b.id AND o.claim_token = b.claim_token AND {is_open} AND {few_ids}
""",
    # Both CTEs are evaluated once, regardless of the planner's estimate of the table size.
    lock_blocked="""
WITH due AS MATERIALIZED (
    SELECT d.id, d.aggregate_type, d.aggregate_id FROM {outbox} AS d
    WHERE d.status IN ('PENDING', 'PROCESSING') AND d.due_at <= (SELECT clock_timestamp())
    ORDER BY d.due_at, d.id LIMIT :limit
), stuck AS MATERIALIZED (
    SELECT due.id FROM due
    WHERE (
        SELECT f.id FROM {outbox} AS f
        WHERE f.aggregate_type = due.aggregate_type AND f.aggregate_id = due.aggregate_id
            AND f.id < due.id AND f.status NOT IN ('SENT', 'SKIPPED')
            AND (f.status <> 'PENDING' OR f.failures > 0 OR f.claim_token IS NOT NULL)
            AND f.status = 'FAILED'
        LIMIT 1
    ) IS NOT NULL
)
SELECT o.id, o.aggregate_type, o.aggregate_id FROM {outbox} AS o
WHERE o.id = ANY (ARRAY(SELECT stuck.id FROM stuck)) AND {waits}
FOR UPDATE OF o SKIP LOCKED
""",
    lock_blockers="""
SELECT o.* FROM {aggregates}, LATERAL (
    SELECT o.id, o.aggregate_type, o.aggregate_id FROM {unsent_of_b}
        AND (o.status <> 'PENDING' OR o.failures > 0 OR o.claim_token IS NOT NULL)
        AND CASE WHEN o.status = 'FAILED' THEN true ELSE false END
    FOR SHARE OF o SKIP LOCKED
) AS o
WHERE {few_aggregates}
""",
    postpone="""
UPDATE {outbox} AS o SET due_at = {postponed_until} WHERE o.id IN ({ids})
""",
    find_reschedulable="""
SELECT (
    SELECT o.id FROM {outbox} AS o
    WHERE o.status IN ('PENDING', 'PROCESSING') AND o.due_at <= (SELECT clock_timestamp())
    ORDER BY o.due_at, o.id LIMIT 1
) AS due, (
    SELECT o.id FROM {outbox} AS o
    WHERE o.status IN ('PENDING', 'PROCESSING') AND o.due_at
        > (SELECT clock_timestamp() + make_interval(secs => CAST(:horizon AS float)))
    ORDER BY o.due_at, o.id LIMIT 1
) AS beyond_horizon, (
    SELECT min(o.id) FROM (
        SELECT d.id, d.claimed_at, d.created_at, d.claim_token, d.failures
        FROM {outbox} AS d
        WHERE d.status IN ('PENDING', 'PROCESSING') AND d.due_at > (SELECT clock_timestamp())
        ORDER BY d.due_at, d.id LIMIT :limit
    ) AS o WHERE {ahead}
) AS future_dated
""",
    lock_beyond_horizon="""
SELECT o.id FROM {outbox} AS o
WHERE o.status IN ('PENDING', 'PROCESSING')
    AND o.due_at > (SELECT clock_timestamp() + make_interval(secs => CAST(:horizon AS float)))
ORDER BY o.due_at, o.id LIMIT :limit
FOR UPDATE OF o SKIP LOCKED
""",
    lock_future_dated="""
WITH waiting AS MATERIALIZED (
    SELECT o.id, o.claimed_at, o.created_at, o.claim_token, o.failures FROM {outbox} AS o
    WHERE o.status IN ('PENDING', 'PROCESSING') AND o.due_at > (SELECT clock_timestamp())
    ORDER BY o.due_at, o.id LIMIT :limit
)
SELECT o.id FROM {outbox} AS o
WHERE o.id = ANY (ARRAY(SELECT o.id FROM waiting AS o WHERE {ahead}))
    AND o.status IN ('PENDING', 'PROCESSING') AND o.due_at > clock_timestamp() AND {ahead}
FOR UPDATE OF o SKIP LOCKED
""",
    reset_due="""
UPDATE {outbox} AS o
SET due_at = CASE WHEN o.claim_token IS NULL THEN {due_first}
        ELSE clock_timestamp() + LEAST(
            o.due_at - o.claimed_at, make_interval(secs => CAST(:horizon AS float))) END,
    claimed_at = CASE WHEN o.claim_token IS NOT NULL THEN clock_timestamp() END,
    created_at = LEAST(o.created_at, clock_timestamp())
WHERE o.id IN ({ids})
""",
    next_due="""
SELECT EXTRACT(EPOCH FROM o.due_at - clock_timestamp()) AS seconds FROM {outbox} AS o
WHERE o.status IN ('PENDING', 'PROCESSING') AND o.due_at > (SELECT clock_timestamp())
ORDER BY o.due_at LIMIT 1
""",
    backlog="""
SELECT count(*) FILTER (WHERE o.status = 'PENDING') AS pending,
    count(*) FILTER (WHERE o.status = 'PROCESSING') AS processing,
    (SELECT count(*) FROM (
        SELECT 1 FROM {outbox} AS f WHERE f.status = 'FAILED' ORDER BY f.id {all_by_index}
    ) AS f) AS failed,
    EXTRACT(EPOCH FROM clock_timestamp() - min(o.created_at)) AS oldest_age,
    EXTRACT(EPOCH FROM clock_timestamp()
        - min(o.created_at) FILTER (WHERE o.attempts > 0 AND o.failures > 0)) AS failing_age,
    (SELECT max(s.sent_at) FROM {outbox} AS s) = {mark} AS has_unconfirmed
FROM (
    SELECT o.status, o.created_at, o.attempts, o.failures FROM {outbox} AS o
    WHERE o.status IN ('PENDING', 'PROCESSING')
    ORDER BY o.due_at, o.id {all_by_index}
) AS o
""",
    list_failed="""
SELECT {entry_columns} FROM {outbox} AS o
WHERE o.status = 'FAILED' AND o.id > :after_id
ORDER BY o.id LIMIT :limit
""",
    find="SELECT {entry_columns} FROM {outbox} AS o WHERE o.message_id = :message_id",
    lock_dead_letters="""
SELECT o.id, o.aggregate_type, o.aggregate_id FROM {outbox} AS o
WHERE o.message_id IN ({texts}) AND CASE WHEN o.status = 'FAILED' THEN true
    ELSE CAST(:also_skipped AS boolean) AND o.status = 'SKIPPED' AND o.headers <> :erased END
ORDER BY o.id
FOR UPDATE OF o
""",
    replay="""
UPDATE {outbox} AS o
SET status = 'PENDING', attempts = 0, failures = 0, claim_token = NULL, sent_at = NULL,
    due_at = {due_first}
WHERE o.id IN ({ids})
""",
    skip="""
UPDATE {outbox} AS o
SET status = 'SKIPPED', sent_at = clock_timestamp(),
    last_error = left(CAST(:note AS text) || COALESCE(' | ' || o.last_error, ''), :length)
WHERE o.id IN ({ids})
""",
    lock_postponed="""
SELECT o.id FROM {aggregates}, LATERAL ({postponed_of_b} FOR UPDATE OF o SKIP LOCKED) AS o
WHERE {few_aggregates}
""",
    find_postponed="""
SELECT o.id FROM {aggregates}, LATERAL ({postponed_of_b} {in_index_order} LIMIT 1) AS o
WHERE {few_aggregates} LIMIT 1
""",
    wake="""
UPDATE {outbox} AS o SET due_at = {due_first}
WHERE o.id IN ({ids})
""",
    # Without the CASE, statistics from before any row was sent would lead to a table scan.
    lock_purgeable="""
SELECT o.id, o.receipt FROM {outbox} AS o
WHERE o.sent_at <= (SELECT clock_timestamp() - make_interval(secs => CAST(:older_than AS float)))
    AND CASE WHEN o.status IN ('SENT', 'SKIPPED') THEN true ELSE false END
ORDER BY o.sent_at LIMIT :limit
FOR UPDATE OF o SKIP LOCKED
""",
    delete="DELETE FROM {outbox} AS o WHERE o.id IN ({ids})",
)

# Until the next vacuum, every sent row leaves dead entries in the indexes on due and on blocking
# rows, and lock_due scans all their pages. This starts after them in the first index and does not
# read the second: it locks no blocking row, so _TAKE leaves out every row behind one. The row
# comparison and the CASE keep the planner from expecting few rows, which it would sort.
_LOCK_DUE_FROM = """
SELECT o.id, o.aggregate_type, o.aggregate_id, o.due_at, false AS expired, o.attempts > 0 AS tried,
    octet_length(o.payload) AS payload_bytes
FROM {outbox} AS o
WHERE (o.due_at, o.id) >= ((SELECT CAST(CAST(:due_from AS text) AS timestamptz)), 0)
    AND o.due_at <= (SELECT clock_timestamp()) AND o.status IN ('PENDING', 'PROCESSING')
    AND {still_waits}
ORDER BY o.due_at, o.id LIMIT :limit
FOR UPDATE OF o SKIP LOCKED
"""

# The second column needs a writable server and the UPDATE privilege. Without it, an idle relay
# would not notice that its server has been demoted.
_FIND_DUE = """
SELECT (
    SELECT o.id FROM {outbox} AS o
    WHERE o.status IN ('PENDING', 'PROCESSING') AND o.due_at <= (SELECT clock_timestamp())
    ORDER BY o.due_at, o.id LIMIT 1
), (SELECT 1 FROM {outbox} WHERE false FOR UPDATE)
"""

# The predecessor check is a scalar subquery, which is probed per row. EXISTS could become a hash of
# all unsent rows. The check is skipped above READ COMMITTED. At REPEATABLE READ, the snapshot may
# predate the lock on a recreated aggregate and miss the events of its deletion. At SERIALIZABLE,
# the read would cause false conflicts. A claimable row without a version has no predecessor.
_INSERT = """
INSERT INTO {outbox} (message_id, aggregate_type, aggregate_id, aggregate_version, event_index,
    event_type, event_version, payload, headers, status, attempts, failures, due_at,
    claim_token, claimed_at, created_at)
SELECT n.message_id, n.aggregate_type, n.aggregate_id, n.aggregate_version, n.event_index,
    n.event_type, n.event_version, n.payload, n.headers, 'PENDING', 0, 0,
    n.clock + make_interval(secs =>
        CASE WHEN n.owned THEN CAST(:grace AS float) ELSE -CAST(:backdating AS float) END),
    CASE WHEN n.owned THEN CAST(:claim_token AS text) END,
    CASE WHEN n.owned THEN n.clock END,
    n.clock
FROM (
    SELECT b.*, clock_timestamp() AS clock,
        CASE WHEN b.ownable AND current_setting('transaction_isolation') LIKE 'read %'
            AND b.aggregate_version IS NOT NULL
        THEN (
            SELECT p.id FROM {outbox} AS p
            WHERE p.aggregate_type = ANY (ARRAY[b.aggregate_type])
                AND p.aggregate_id = b.aggregate_id
                AND p.status NOT IN ('SENT', 'SKIPPED')
                AND p.claim_token IS DISTINCT FROM CAST(:claim_token AS text)
            ORDER BY p.aggregate_type, p.aggregate_id, p.id LIMIT 1
        ) IS NULL ELSE b.ownable AND b.aggregate_version IS NULL END AS owned
    FROM {rows} AS b
    ORDER BY b.place
) AS n
RETURNING message_id, id, claim_token IS NOT NULL AS owned, current_schema()
"""

_INSERT_UNCONFIRMED = """
INSERT INTO {outbox} (message_id, aggregate_type, aggregate_id, aggregate_version, event_index,
    event_type, event_version, payload, headers, status, attempts, failures, due_at, created_at,
    sent_at)
SELECT n.message_id, n.aggregate_type, n.aggregate_id, n.aggregate_version, n.event_index,
    n.event_type, n.event_version, n.payload, n.headers, 'SENT', 0, 0, n.stored, n.stored, {mark}
FROM (SELECT b.*, clock_timestamp() AS stored FROM {rows} AS b ORDER BY b.place) AS n
RETURNING message_id, id, false AS owned, current_schema()
"""

_COLUMNS = {
    "message_id": "text",
    "aggregate_type": "text",
    "aggregate_id": "text",
    "aggregate_version": "bigint",
    "event_index": "integer",
    "event_type": "text",
    "event_version": "integer",
    "payload": "text",
    "headers": "text",
}
_TYPED = tuple(_COLUMNS.items())
_NUMBERS = tuple(name for name, kind in _TYPED if kind != "text")
_MANY_ROWS = f"""(
    SELECT * FROM json_to_recordset(CAST(:batch AS json))
        AS b (place integer, ownable boolean,
            {", ".join(f"{name} {kind}" for name, kind in _COLUMNS.items())})
)"""  # noqa: S608  # built from the constants above
# Most transactions store one event, which needs no JSON parsing. The token is NULL if the row may
# not be claimed. Numbers are sent as text, because the driver would choose a type per value.
_ONE_ROW = f"""(
    SELECT 0 AS place, CAST(:claim_token AS text) IS NOT NULL AS ownable,
        {", ".join(f"CAST(CAST(:{name} AS text) AS {kind}) AS {name}" for name, kind in _TYPED)}
)"""

_TAKE = """
WITH mine AS MATERIALIZED (
    SELECT m.id, m.aggregate_type, m.aggregate_id FROM {outbox} AS m
    WHERE m.id = ANY (CAST(CAST(:ids AS text) AS bigint[]))
), gaps AS MATERIALIZED (
    SELECT a.aggregate_type, a.aggregate_id, (
        SELECT p.id FROM {outbox} AS p
        WHERE p.aggregate_type = ANY (ARRAY[a.aggregate_type])
            AND p.aggregate_id = a.aggregate_id
            AND p.id < a.top AND p.status NOT IN ('SENT', 'SKIPPED')
            AND p.claim_token IS DISTINCT FROM CAST(:confirmed AS text)
            AND p.id NOT IN (SELECT mine.id FROM mine)
        ORDER BY p.aggregate_type, p.aggregate_id, p.id LIMIT 1
    ) AS id
    FROM (
        SELECT mine.aggregate_type, mine.aggregate_id, max(mine.id) AS top
        FROM mine GROUP BY mine.aggregate_type, mine.aggregate_id
    ) AS a
)
UPDATE {outbox} AS o
SET status = 'PROCESSING', claim_token = CAST(:claim_token AS text),
    claimed_at = clock_timestamp(),
    due_at = clock_timestamp() + make_interval(secs => CAST(:lease AS float))
FROM mine JOIN gaps
    ON gaps.aggregate_type = mine.aggregate_type AND gaps.aggregate_id = mine.aggregate_id
WHERE o.id = mine.id AND (gaps.id IS NULL OR mine.id < gaps.id)
RETURNING {claimed_columns},
    date_part('epoch', statement_timestamp()) - date_part('epoch', o.created_at) AS age
"""

# No row is updated twice: the failed rows had a claim token, and the postponed rows have none.
_DEAD_LETTER = """
WITH failed AS (
    {mark_failed} RETURNING o.id, o.aggregate_type, o.aggregate_id
), tail AS MATERIALIZED (
    SELECT o.id FROM failed AS b, LATERAL (
        SELECT o.id FROM {unsent_of_b} AND o.id > b.id AND {still_waits}
        FOR UPDATE OF o SKIP LOCKED
    ) AS o
), postponed AS (
    UPDATE {outbox} AS o SET due_at = {postponed_until}
    WHERE o.id IN (SELECT b.id FROM tail AS b WHERE {few_ids})
)
SELECT count(*) FROM failed
"""


@attrs.frozen(kw_only=True)
class _PostgreSqlInsert:
    """Inserts rows, and claims the eligible ones, in a single statement."""

    _insert_many: Sql
    _insert_one: Sql

    @classmethod
    def for_table(cls, table: sa.Table, dialect: sa.Dialect, text: str = _INSERT) -> Self:
        """Build the statements for a table."""
        names = FRAGMENTS | names_of(table, dialect)
        return cls(
            insert_many=render(text, {"rows": _MANY_ROWS} | names),
            insert_one=render(text, {"rows": _ONE_ROW} | names),
        )

    def insert(
        self,
        connection: sa.Connection,
        rows: Sequence[dict[str, Any]],
        reservation: Reservation | None,
        backdating: int = 0,
    ) -> dict[str, Inserted]:
        """Insert rows in the given order; see ``IOutboxDialect.insert``."""
        sql, parameters = self._statement(rows, reservation)
        parameters["backdating"] = float(backdating)  # the driver chooses a type per integer
        return {
            message_id: Inserted(id=row_id, owned=owned, default_schema=schema)
            for message_id, row_id, owned, schema in sql.execute(connection, parameters).all()
        }

    def _statement(
        self, rows: Sequence[dict[str, Any]], reservation: Reservation | None
    ) -> tuple[Sql, dict[str, Any]]:
        if len(rows) > 1:
            return self._insert_many, insert_parameters(rows, reservation)
        (row,) = rows
        (claimable,) = claimable_on_insert(rows, reservation)
        parameters = row | reservation_parameters(reservation if claimable else None)
        for name in _NUMBERS:
            value = parameters[name]
            parameters[name] = None if value is None else str(value)
        return self._insert_one, parameters


@attrs.frozen(kw_only=True)
class PostgreSqlDialect:
    """The SQL for one outbox table in PostgreSQL."""

    statements: Statements[Sql]
    lock_due_from: Sql
    find_due: Sql
    claim_one: Sql | None = None
    _insert: _PostgreSqlInsert
    _insert_unconfirmed: _PostgreSqlInsert
    _take: Sql
    _dead_letter: Sql

    @classmethod
    def for_table(cls, table: sa.Table, dialect: sa.Dialect, backdating: int = 0) -> Self:
        """Build the statements for a table."""
        names = FRAGMENTS | names_of(table, dialect, backdating)
        return cls(
            statements=render_all(STATEMENTS, names),
            insert=_PostgreSqlInsert.for_table(table, dialect),
            insert_unconfirmed=_PostgreSqlInsert.for_table(table, dialect, _INSERT_UNCONFIRMED),
            lock_due_from=render(_LOCK_DUE_FROM, names),
            find_due=render(_FIND_DUE, names),
            take=render(_TAKE, names),
            dead_letter=render(_DEAD_LETTER, {"mark_failed": STATEMENTS.mark_failed} | names),
        )

    def insert(
        self,
        connection: sa.Connection,
        rows: Sequence[dict[str, Any]],
        reservation: Reservation | None,
        backdating: int = 0,
    ) -> dict[str, Inserted]:
        return self._insert.insert(connection, rows, reservation, backdating)

    def insert_unconfirmed(
        self, connection: sa.Connection, rows: Sequence[dict[str, Any]]
    ) -> dict[str, Inserted]:
        return self._insert_unconfirmed.insert(connection, rows, None)

    def take(
        self,
        connection: sa.Connection,
        locked: Locked,
        *,
        claim_token: str,
        lease_seconds: float,
        confirmed_token: str,
    ) -> Sequence[Row]:
        parameters = {
            "ids": f"{{{','.join(str(row.id) for row in locked.rows)}}}",
            "claim_token": claim_token,
            "lease": lease_seconds,
            "confirmed": confirmed_token,
        }
        return self._take.execute(connection, parameters).all()

    def can_dead_letter_at_once(self, failures: Sequence[dict[str, Any]]) -> bool:
        return len(list(batches(failures))) == 1

    def dead_letter(self, connection: sa.Connection, failures: Sequence[dict[str, Any]]) -> int:
        return sum(
            self._dead_letter.execute(connection, {"batch": batch}).scalar_one()
            for batch in batches(failures)
        )
