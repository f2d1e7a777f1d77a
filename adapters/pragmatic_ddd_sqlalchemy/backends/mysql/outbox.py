"""Outbox SQL for MySQL and MariaDB.

Times use ``UTC_TIMESTAMP(6)``, because NOW and SYSDATE depend on the session's time zone. Each
batch statement reads its JSON first and joins the outbox through a forced index. Any other plan,
such as a scan of a small table, would lock or wait for unrelated rows.

An UPDATE here can neither verify the order of a batch nor return rows, so a claim takes three
statements. A locking SELECT reads whole rows, a plain SELECT finds the oldest unsent row outside
that set (with a new snapshot, at READ COMMITTED), and an UPDATE by primary key claims them. Only a
single row whose message the caller already has takes one statement.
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
    aggregates_json,
    names_of,
    render_all,
)
from pragmatic_ddd_sqlalchemy.backends.mysql.outbox_insert import MySqlInsert
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, render
from pragmatic_ddd_sqlalchemy.rows import CLAIMED_COLUMNS, Row, as_json, batches
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT

# The locking statement returns at most 8 MiB of payloads. Larger ones are read afterwards, and
# only for the rows that fit into the batch.
_SMALL_PAYLOAD = "IF(LENGTH(o.payload) * :limit <= 8388608, o.payload, NULL) AS payload"

# Shared SQL fragments. A fragment may refer to the ones after it.
FRAGMENTS = {
    "mark": f"TIMESTAMP '{UNCONFIRMED_AT.date()} 00:00:00'",
    "small_claimed_columns": ", ".join(
        _SMALL_PAYLOAD if column == "payload" else f"o.{column}" for column in CLAIMED_COLUMNS
    ),
    "age": "TIMESTAMPDIFF(MICROSECOND, o.created_at, UTC_TIMESTAMP(6)) / 1e6 AS age",
    "by_id": "STRAIGHT_JOIN {outbox} AS o FORCE INDEX (PRIMARY) ON o.id = b.id",
    "ids": "JSON_TABLE(:batch, '$[*]' COLUMNS (id BIGINT PATH '$')) AS b",
    "texts": "JSON_TABLE(:batch, '$[*]' COLUMNS (value {key} PATH '$')) AS b",
    "id_and_token": """JSON_TABLE(:batch, '$[*]' COLUMNS (
    id BIGINT PATH '$.id', claim_token {key} PATH '$.claim_token')) AS b""",
    "failed_tries": """JSON_TABLE(:batch, '$[*]' COLUMNS (
    id BIGINT PATH '$.id', claim_token {key} PATH '$.claim_token', error {error} PATH '$.error',
    counted INT PATH '$.counted', retry_in DECIMAL(20, 6) PATH '$.retry_in')) AS b""",
    "aggregates": """JSON_TABLE(:aggregates, '$[*]' COLUMNS (
    place INT PATH '$.place', aggregate_type {key} PATH '$.aggregate_type',
    aggregate_id {key} PATH '$.aggregate_id', top BIGINT PATH '$.top',
    due_at DATETIME(6) PATH '$.due_at')) AS a""",
    # The one-second tolerance separates a clock step from the delay between two clock readings.
    "ahead": """(o.claimed_at > UTC_TIMESTAMP(6) + INTERVAL 1 SECOND
    OR (o.claim_token IS NULL AND o.failures = 0
        AND o.created_at > UTC_TIMESTAMP(6) + INTERVAL 1 SECOND))""",
    "postponed": """JSON_TABLE(:batch, '$[*]' COLUMNS (aggregate_type {key} PATH '$.aggregate_type',
    aggregate_id {key} PATH '$.aggregate_id')) AS b
STRAIGHT_JOIN {outbox} AS o FORCE INDEX ({unsent}) ON o.unsent = 1
    AND o.aggregate_type = b.aggregate_type AND o.aggregate_id = b.aggregate_id
WHERE {waits} AND o.due_at > UTC_TIMESTAMP(6)""",
    "postponed_until": """UTC_TIMESTAMP(6) + INTERVAL LEAST(GREATEST(
    TIMESTAMPDIFF(MICROSECOND, o.created_at, UTC_TIMESTAMP(6)), 60000000), 3600000000)
    MICROSECOND""",
    "due_first": "LEAST(o.created_at, UTC_TIMESTAMP(6)) - INTERVAL {backdating} SECOND",
    "has_just_become_due": """o.due_sort
    BETWEEN UTC_TIMESTAMP(6) - INTERVAL {backdating} SECOND AND UTC_TIMESTAMP(6)""",
    # With ORDER BY id alone, MySQL would read and sort all rows of the aggregate.
    "oldest_p": "ORDER BY p.aggregate_type, p.aggregate_id, p.id LIMIT 1",
    # MySQL cannot lock a JSON_TABLE and needs OF. MariaDB lacks OF and ignores this comment.
    "of_o": "/*!80001 OF o */",
    # The session's level. Each server executes the comment with its own variable name.
    "is_read_committed": """(
    /*!80003 @@transaction_isolation */ /*M! @@tx_isolation */ = 'READ-COMMITTED')""",
    "waits": "o.status = 'PENDING' AND o.claim_token IS NULL AND o.failures = 0",
    "key": "VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
    "error": "VARCHAR(4000) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
}

# lock_due reads only an aggregate's oldest blocking row, and the newest if the oldest is confirmed.
# It never scans them, because MySQL reruns the subquery for each row of a hot aggregate. Order does
# not depend on this filter, since the locked rows are verified afterwards.
_LOCK_DUE = """
SELECT o.id, o.aggregate_type, o.aggregate_id, o.due_at,
    o.status = 'PROCESSING' OR o.claim_token IS NOT NULL AS expired,
    o.attempts > 0 AS tried, LENGTH(o.payload) AS payload_bytes, {small_claimed_columns}, {age}
FROM {outbox} AS o FORCE INDEX ({due})
WHERE o.due_sort <= UTC_TIMESTAMP(6) AND NOT (o.claim_token <=> :confirmed)
    AND COALESCE((
        SELECT IF(p.claim_token <=> :confirmed, (
            SELECT IF(y.claim_token <=> :confirmed, NULL, y.id)
            FROM {outbox} AS y FORCE INDEX ({hindered})
            WHERE y.hindered = 1 AND y.aggregate_type = o.aggregate_type
                AND y.aggregate_id = o.aggregate_id
            ORDER BY y.aggregate_type DESC, y.aggregate_id DESC, y.id DESC LIMIT 1
        ), p.id)
        FROM {outbox} AS p FORCE INDEX ({hindered})
        WHERE p.hindered = 1 AND p.aggregate_type = o.aggregate_type
            AND p.aggregate_id = o.aggregate_id
        {oldest_p}
    ), o.id) >= o.id {only}
ORDER BY o.due_sort, o.id LIMIT :limit
FOR UPDATE {of_o} SKIP LOCKED
"""
_ONLY_JOBS = """AND JSON_CONTAINS(:batch, JSON_QUOTE(o.event_type))
    AND JSON_CONTAINS(:batch, JSON_QUOTE((
        SELECT p.event_type FROM {outbox} AS p FORCE INDEX ({unsent})
        WHERE p.unsent = 1 AND p.aggregate_type = o.aggregate_type
            AND p.aggregate_id = o.aggregate_id
        {oldest_p}
    )))"""

STATEMENTS = Statements(
    lock_due=_LOCK_DUE.replace(" {only}", ""),
    lock_due_jobs=_LOCK_DUE.replace("{only}", _ONLY_JOBS),
    lock_ids="""
SELECT o.id, o.aggregate_type, o.aggregate_id, o.due_at, 0 AS expired, 0 AS tried,
    0 AS payload_bytes, {claimed_columns}, {age}
FROM {ids} {by_id}
WHERE {waits}
FOR UPDATE {of_o} SKIP LOCKED
""",
    unclaimed="SELECT o.id FROM {ids} {by_id} WHERE {waits}",
    find_sendable="""
SELECT o.id FROM {ids} {by_id}
WHERE o.status IN ('PENDING', 'PROCESSING') AND o.failures = 0 AND o.id = (
    SELECT p.id FROM {outbox} AS p FORCE INDEX ({unsent})
    WHERE p.unsent = 1 AND p.aggregate_type = o.aggregate_type AND p.aggregate_id = o.aggregate_id
    {oldest_p}
)
LIMIT 1
""",
    lock_stragglers="""
SELECT o.id, a.due_at
FROM {aggregates} STRAIGHT_JOIN {outbox} AS o FORCE INDEX ({unsent}) ON o.unsent = 1
    AND o.aggregate_type = a.aggregate_type AND o.aggregate_id = a.aggregate_id AND o.id < a.top
WHERE {waits} AND o.due_at > a.due_at
LIMIT :limit
FOR UPDATE {of_o} SKIP LOCKED
""",
    move_due="""
UPDATE JSON_TABLE(:batch, '$[*]' COLUMNS (
    id BIGINT PATH '$.id', due_at DATETIME(6) PATH '$.due_at')) AS b
{by_id}
SET o.due_at = b.due_at
""",
    lock_due_again="""
SELECT o.id
FROM (
    SELECT o.id FROM (
        SELECT h.id, h.due_sort FROM {outbox} AS h FORCE INDEX ({hindered})
        WHERE h.hindered = 1 LIMIT :limit
    ) AS o WHERE {has_just_become_due} LIMIT :limit
) AS b
{by_id}
WHERE {has_just_become_due}
FOR UPDATE {of_o} SKIP LOCKED
""",
    backdate="UPDATE {ids} {by_id} SET o.due_at = o.due_at - INTERVAL {backdating} SECOND",
    mark_sent="""
UPDATE JSON_TABLE(:batch, '$[*]' COLUMNS (
    id BIGINT PATH '$.id', claim_token {key} PATH '$.claim_token',
    receipt {error} PATH '$.receipt')) AS b
{by_id} AND o.claim_token = b.claim_token
SET o.receipt = IF(o.status = 'SENT', o.receipt, b.receipt), o.last_error = NULL,
    o.sent_at = COALESCE(o.sent_at, UTC_TIMESTAMP(6)), o.status = 'SENT'
WHERE o.status IN ('PENDING', 'PROCESSING', 'SENT')
""",
    release="""
UPDATE {id_and_token}
{by_id} AND o.claim_token = b.claim_token
SET o.due_at = {due_first}, o.claim_token = NULL, o.status = 'PENDING'
WHERE o.status IN ('PENDING', 'PROCESSING')
""",
    count_attempt="""
UPDATE {id_and_token}
{by_id} AND o.claim_token = b.claim_token
SET o.attempts = o.attempts + 1
WHERE o.status = 'PROCESSING'
""",
    retry_later="""
UPDATE {failed_tries}
{by_id} AND o.claim_token = b.claim_token
SET o.attempts = o.attempts + b.counted, o.failures = o.failures + 1, o.last_error = b.error,
    o.due_at = UTC_TIMESTAMP(6) + INTERVAL LEAST(b.retry_in, :horizon) SECOND,
    o.claim_token = NULL, o.status = 'PENDING'
WHERE o.status IN ('PENDING', 'PROCESSING')
""",
    mark_failed="""
UPDATE {failed_tries}
{by_id} AND o.claim_token = b.claim_token
SET o.attempts = o.attempts + b.counted, o.failures = o.failures + 1, o.last_error = b.error,
    o.claim_token = NULL, o.status = 'FAILED'
WHERE o.status IN ('PENDING', 'PROCESSING')
""",
    lock_blocked="""
SELECT o.id, o.aggregate_type, o.aggregate_id
FROM (
    SELECT d.id, d.aggregate_type, d.aggregate_id FROM {outbox} AS d FORCE INDEX ({due})
    WHERE d.due_sort <= UTC_TIMESTAMP(6)
    ORDER BY d.due_sort, d.id LIMIT :limit
) AS due
STRAIGHT_JOIN {outbox} AS o FORCE INDEX (PRIMARY) ON o.id = due.id
WHERE {waits} AND (
    SELECT IF(p.status = 'FAILED', p.id, NULL) FROM {outbox} AS p FORCE INDEX ({hindered})
    WHERE p.hindered = 1 AND p.aggregate_type = due.aggregate_type
        AND p.aggregate_id = due.aggregate_id
    {oldest_p}
) < due.id
FOR UPDATE {of_o} SKIP LOCKED
""",
    lock_blockers="""
SELECT o.id, o.aggregate_type, o.aggregate_id
FROM JSON_TABLE(:batch, '$[*]' COLUMNS (aggregate_type {key} PATH '$.aggregate_type',
    aggregate_id {key} PATH '$.aggregate_id')) AS b
STRAIGHT_JOIN {outbox} AS o FORCE INDEX ({hindered}) ON o.hindered = 1
    AND o.aggregate_type = b.aggregate_type AND o.aggregate_id = b.aggregate_id
WHERE o.status = 'FAILED'
FOR UPDATE {of_o} SKIP LOCKED
""",
    postpone="""
UPDATE {ids} {by_id} SET o.due_at = {postponed_until}
""",
    find_reschedulable="""
SELECT (
    SELECT o.id FROM {outbox} AS o FORCE INDEX ({due})
    WHERE o.due_sort <= UTC_TIMESTAMP(6)
    ORDER BY o.due_sort, o.id LIMIT 1
) AS due, (
    SELECT o.id FROM {outbox} AS o FORCE INDEX ({due})
    WHERE o.due_sort > UTC_TIMESTAMP(6) + INTERVAL :horizon SECOND
    ORDER BY o.due_sort, o.id LIMIT 1
) AS beyond_horizon, (
    SELECT min(o.id) FROM (
        SELECT d.id, d.claimed_at, d.created_at, d.claim_token, d.failures
        FROM {outbox} AS d FORCE INDEX ({due})
        WHERE d.due_sort > UTC_TIMESTAMP(6)
        ORDER BY d.due_sort, d.id LIMIT :limit
    ) AS o WHERE {ahead}
) AS future_dated
""",
    lock_beyond_horizon="""
SELECT o.id FROM {outbox} AS o FORCE INDEX ({due})
WHERE o.due_sort > UTC_TIMESTAMP(6) + INTERVAL :horizon SECOND
ORDER BY o.due_sort, o.id LIMIT :limit
FOR UPDATE {of_o} SKIP LOCKED
""",
    lock_future_dated="""
SELECT w.id
FROM (
    SELECT o.id FROM (
        SELECT d.id, d.claimed_at, d.created_at, d.claim_token, d.failures
        FROM {outbox} AS d FORCE INDEX ({due})
        WHERE d.due_sort > UTC_TIMESTAMP(6)
        ORDER BY d.due_sort, d.id LIMIT :limit
    ) AS o WHERE {ahead}
) AS w
STRAIGHT_JOIN {outbox} AS o FORCE INDEX (PRIMARY) ON o.id = w.id
WHERE o.due_sort > UTC_TIMESTAMP(6) AND {ahead}
FOR UPDATE {of_o} SKIP LOCKED
""",
    reset_due="""
UPDATE {ids} {by_id}
SET o.due_at = IF(o.claim_token IS NULL, {due_first},
        UTC_TIMESTAMP(6) + INTERVAL LEAST(
            TIMESTAMPDIFF(MICROSECOND, o.claimed_at, o.due_at), :horizon * 1000000) MICROSECOND),
    o.claimed_at = IF(o.claim_token IS NULL, NULL, UTC_TIMESTAMP(6)),
    o.created_at = LEAST(o.created_at, UTC_TIMESTAMP(6))
""",
    next_due="""
SELECT TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), o.due_sort) / 1000000 AS seconds
FROM {outbox} AS o FORCE INDEX ({due})
WHERE o.due_sort > UTC_TIMESTAMP(6)
ORDER BY o.due_sort LIMIT 1
""",
    backlog="""
SELECT count(IF(o.status = 'PENDING', 1, NULL)) AS pending,
    count(IF(o.status = 'PROCESSING', 1, NULL)) AS processing,
    count(IF(o.status = 'FAILED', 1, NULL)) AS failed,
    TIMESTAMPDIFF(MICROSECOND, min(IF(o.status = 'FAILED', NULL, o.created_at)),
        UTC_TIMESTAMP(6)) / 1000000 AS oldest_age,
    TIMESTAMPDIFF(MICROSECOND,
        min(IF(o.status <> 'FAILED' AND o.attempts > 0 AND o.failures > 0, o.created_at, NULL)),
        UTC_TIMESTAMP(6)) / 1000000 AS failing_age,
    (SELECT max(s.sent_at) FROM {outbox} AS s) = {mark} AS has_unconfirmed
FROM {outbox} AS o FORCE INDEX ({unsent}) WHERE o.unsent = 1
""",
    list_failed="""
SELECT {entry_columns} FROM {outbox} AS o FORCE INDEX ({hindered})
WHERE o.hindered = 1 AND o.status = 'FAILED' AND o.id > :after_id
ORDER BY o.id LIMIT :limit
""",
    find="SELECT {entry_columns} FROM {outbox} AS o WHERE o.message_id = :message_id",
    lock_dead_letters="""
SELECT o.id, o.aggregate_type, o.aggregate_id
FROM {texts} STRAIGHT_JOIN {outbox} AS o FORCE INDEX ({message_id})
    ON o.message_id = b.value
WHERE o.status = 'FAILED' OR (:also_skipped AND o.status = 'SKIPPED' AND o.headers <> :erased)
FOR UPDATE {of_o}
""",
    replay="""
UPDATE {ids} {by_id}
SET o.attempts = 0, o.failures = 0, o.claim_token = NULL, o.sent_at = NULL,
    o.due_at = {due_first}, o.status = 'PENDING'
""",
    skip="""
UPDATE {ids} {by_id}
SET o.last_error = LEFT(CONCAT(:note, COALESCE(CONCAT(' | ', o.last_error), '')), :length),
    o.sent_at = UTC_TIMESTAMP(6), o.status = 'SKIPPED'
""",
    lock_postponed="""
SELECT o.id FROM {postponed} FOR UPDATE {of_o} SKIP LOCKED
""",
    find_postponed="SELECT o.id FROM {postponed} LIMIT 1",
    wake="""
UPDATE {ids} {by_id} SET o.due_at = {due_first}
""",
    lock_purgeable="""
SELECT o.id, o.receipt FROM {outbox} AS o FORCE INDEX ({ended})
WHERE o.sent_at <= UTC_TIMESTAMP(6) - INTERVAL :older_than SECOND
    AND o.status IN ('SENT', 'SKIPPED')
ORDER BY o.sent_at LIMIT :limit
FOR UPDATE {of_o} SKIP LOCKED
""",
    delete="DELETE o FROM {ids} {by_id}",
)

# The second column needs a writable server. Without it, an idle relay would not notice that its
# server has been demoted.
_FIND_DUE = """
SELECT (
    SELECT o.id FROM {outbox} AS o FORCE INDEX ({due})
    WHERE o.due_sort <= UTC_TIMESTAMP(6)
    ORDER BY o.due_sort, o.id LIMIT 1
), (SELECT 1 FROM {outbox} AS w WHERE FALSE FOR UPDATE)
"""

# An UPDATE cannot skip a locked row, but the first subquery can. Both comparisons with o.id are
# needed: with only the subquery MariaDB scans the table, and with only the parameter it waits.
# At READ COMMITTED, the second subquery reads a snapshot and waits for no lock. In an UPDATE with a
# join it would lock the rows. Derived tables are required to read the table that is being updated.
# The aggregate is a constant here, so MariaDB would sort all its rows for {oldest_p}.
_CLAIM_ONE = """
UPDATE {outbox} AS o FORCE INDEX (PRIMARY)
SET o.claim_token = :claim_token, o.claimed_at = UTC_TIMESTAMP(6),
    o.due_at = UTC_TIMESTAMP(6) + INTERVAL :lease SECOND, o.status = 'PROCESSING'
WHERE o.id = :id AND o.id = (
    SELECT unlocked.id FROM (
        SELECT u.id FROM {outbox} AS u FORCE INDEX (PRIMARY)
        WHERE u.id = :id LIMIT 1 FOR UPDATE SKIP LOCKED
    ) AS unlocked
) AND o.message_id = :message_id AND {waits} AND (
    SELECT oldest.id FROM (
        SELECT p.id FROM {outbox} AS p FORCE INDEX ({unsent})
        WHERE p.unsent = 1 AND p.aggregate_type = :aggregate_type
            AND p.aggregate_id = :aggregate_id
        ORDER BY p.id LIMIT 1
    ) AS oldest
) = :id
"""


# An aggregate without a gap yields its newest locked row. NULL means that the snapshot is older
# than that row, because a proxy has dropped the isolation level, and may miss a predecessor too.
_GAPS = """
SELECT a.place, (
    SELECT p.id FROM {outbox} AS p FORCE INDEX ({unsent})
    WHERE p.unsent = 1 AND p.aggregate_type = a.aggregate_type
        AND p.aggregate_id = a.aggregate_id AND p.id <= a.top
        AND NOT (p.claim_token <=> :confirmed)
        AND (p.id = a.top OR p.id NOT IN (
            SELECT m.id FROM JSON_TABLE(:batch, '$[*]' COLUMNS (id BIGINT PATH '$')) AS m))
    {oldest_p}
) AS id
FROM {aggregates}
"""

_MARK = """
UPDATE {ids} {by_id}
SET o.claim_token = :claim_token, o.claimed_at = UTC_TIMESTAMP(6),
    o.due_at = UTC_TIMESTAMP(6) + INTERVAL :lease SECOND, o.status = 'PROCESSING'
"""

_READ = "SELECT {claimed_columns}, {age} FROM {ids} {by_id}"
_PAYLOAD = CLAIMED_COLUMNS.index("payload")

_LOCK_SUCCESSORS = """
SELECT o.id
FROM {ids} STRAIGHT_JOIN {outbox} AS f FORCE INDEX (PRIMARY) ON f.id = b.id
STRAIGHT_JOIN {outbox} AS o FORCE INDEX ({unsent}) ON o.unsent = 1
    AND o.aggregate_type = f.aggregate_type AND o.aggregate_id = f.aggregate_id AND o.id > f.id
WHERE f.status = 'FAILED' AND {waits}
FOR UPDATE {of_o} SKIP LOCKED
"""


@attrs.frozen(kw_only=True)
class MySqlDialect:
    """The SQL for one outbox table in MySQL or MariaDB."""

    statements: Statements[Sql]
    lock_due_from: Sql | None = None
    find_due: Sql
    claim_one: Sql
    _insert: MySqlInsert
    _gaps: Sql
    _mark: Sql
    _read: Sql
    _lock_successors: Sql

    @classmethod
    def for_table(cls, table: sa.Table, dialect: sa.Dialect, backdating: int = 0) -> Self:
        """Build the statements for a table."""
        names = FRAGMENTS | names_of(table, dialect, backdating)
        return cls(
            statements=render_all(STATEMENTS, names),
            find_due=render(_FIND_DUE, names),
            claim_one=render(_CLAIM_ONE, names),
            insert=MySqlInsert.for_table(table, names),
            gaps=render(_GAPS, names),
            mark=render(_MARK, names),
            read=render(_READ, names),
            lock_successors=render(_LOCK_SUCCESSORS, names),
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
        return self._insert.insert_unconfirmed(connection, rows)

    def take(
        self,
        connection: sa.Connection,
        locked: Locked,
        *,
        claim_token: str,
        lease_seconds: float,
        confirmed_token: str,
    ) -> Sequence[Row]:
        gaps = self._gaps.execute(
            connection,
            {
                "batch": as_json([row.id for row in locked.rows]),
                "aggregates": aggregates_json(locked),
                "confirmed": confirmed_token,
            },
        )
        first_gap = {
            gap.place: gap.id or 0 for gap in gaps if gap.id != locked.aggregates[gap.place].top
        }
        taken = [
            row
            for row, place in zip(locked.rows, locked.aggregate_indexes, strict=True)
            if place not in first_gap or row.id < first_gap[place]
        ]
        if taken:
            self._mark.execute(
                connection,
                {
                    "batch": as_json([row.id for row in taken]),
                    "claim_token": claim_token,
                    "lease": lease_seconds,
                },
            )
        rows = [row.claimed for row in taken if row.claimed[_PAYLOAD] is not None]
        if len(rows) < len(taken):
            large = [row.id for row in taken if row.claimed[_PAYLOAD] is None]
            rows += self._read.execute(connection, {"batch": as_json(large)}).all()
        return rows

    def can_dead_letter_at_once(self, failures: Sequence[dict[str, Any]]) -> bool:
        return False

    def dead_letter(self, connection: sa.Connection, failures: Sequence[dict[str, Any]]) -> int:
        changed = sum(
            self.statements.mark_failed.execute(connection, {"batch": batch}).rowcount
            for batch in batches(failures)
        )
        ids = [failure["id"] for failure in failures]
        successors = (
            self._lock_successors.execute(connection, {"batch": as_json(ids)}).scalars().all()
        )
        if successors:
            self.statements.postpone.execute(connection, {"batch": as_json(sorted(successors))})
        return changed
