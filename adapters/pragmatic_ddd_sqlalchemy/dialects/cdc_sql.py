"""The SQL for rows that a change data capture connector sends. SQLite has none of these rows."""

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.dialects import mysql, postgresql
from pragmatic_ddd_sqlalchemy.dialects.dialect import names_of, render
from pragmatic_ddd_sqlalchemy.dialects.sql import Sql
from pragmatic_ddd_sqlalchemy.outbox_indexes import DUE, UNSENT
from pragmatic_ddd_sqlalchemy.tables import CDC_RECEIPT

# An UPDATE may have requeued such a row: a resend keeps the receipt, and a replay keeps the error.
# A stored format: see ADR 0040.
_REQUEUED = "(o.receipt IS NOT NULL OR o.last_error IS NOT NULL)"

_SHARED = {
    # A separate sort for each index. Without "+ 0", PostgreSQL would scan the primary key.
    "waiting_ids": """
SELECT u.id FROM (
    (SELECT o.id FROM {unconfirmed_rows} AND {id} > :after_id ORDER BY {id} LIMIT :limit)
    UNION ALL
    (SELECT o.id FROM {due_rows} AND {id} > :after_id ORDER BY {id} LIMIT :limit)
) AS u ORDER BY u.id LIMIT :limit
""",
    "unconfirmed_ids": "SELECT o.id FROM {unconfirmed_rows}",
    "any_unconfirmed": "SELECT o.id FROM {unconfirmed_rows} LIMIT 1",
    "requeued_ids": "SELECT o.id FROM {due_rows} AND {requeued} AND {id} <= :top",
    "lag": "SELECT count(*), min(o.created_at), {now} FROM {unconfirmed_rows}",
    "oversized": """
SELECT o.message_id FROM {unsent_rows} AND {record_bytes} > :largest ORDER BY {id} LIMIT :limit
""",
}

# Conditions on rows that are read by id are wrapped in CASE, so that they match no other index.
_POSTGRESQL = _SHARED | {
    "server": "SELECT pg_postmaster_start_time()",
    "confirm": """
UPDATE {outbox} AS o SET status = 'SENT', sent_at = clock_timestamp(), receipt = {receipt}
WHERE o.id = ANY (ARRAY({ids})) AND CASE WHEN {confirmable} THEN true ELSE false END
""",
    "release": """
UPDATE {outbox} AS o
SET status = 'PENDING', sent_at = NULL, due_at = LEAST(o.created_at, clock_timestamp())
WHERE o.id = ANY (ARRAY({ids})) AND CASE WHEN o.sent_at = {mark} THEN true ELSE false END
""",
    "confirmable_ids": """
SELECT o.id FROM {outbox} AS o
WHERE o.message_id = ANY (ARRAY({texts})) AND CASE WHEN {confirmable} THEN true ELSE false END
""",
    "waiting": """
SELECT {waiting_columns} FROM {outbox} AS o
WHERE o.id = ANY (ARRAY({ids})) AND CASE WHEN {is_waiting} THEN true ELSE false END
""",
    "lock_confirmable": """
SELECT {claimed_columns} FROM {outbox} AS o
WHERE o.id = ANY (ARRAY({ids})) AND CASE WHEN {confirmable} THEN true ELSE false END
ORDER BY o.id
FOR UPDATE OF o
""",
    "lock_requeued": """
SELECT {claimed_columns} FROM {outbox} AS o
WHERE o.id = ANY (ARRAY({ids})) AND {is_open} AND {requeued}
ORDER BY o.id
FOR UPDATE OF o
""",
    "fail": """
UPDATE {outbox} AS o SET status = 'FAILED', claim_token = NULL, sent_at = NULL, last_error = :error
WHERE o.id = :id
""",
}
_MYSQL = _SHARED | {
    "server": "SELECT @@server_id",
    "confirm": """
UPDATE {ids} {by_id}
SET o.sent_at = UTC_TIMESTAMP(6), o.receipt = {receipt}, o.status = 'SENT'
WHERE {confirmable}
""",
    "release": """
UPDATE {ids} {by_id}
SET o.due_at = LEAST(o.created_at, UTC_TIMESTAMP(6)), o.sent_at = NULL, o.status = 'PENDING'
WHERE o.sent_at = {mark}
""",
    "confirmable_ids": """
SELECT o.id FROM {texts} STRAIGHT_JOIN {outbox} AS o FORCE INDEX ({message_id})
    ON o.message_id = b.value
WHERE {confirmable}
""",
    "waiting": "SELECT {waiting_columns} FROM {ids} {by_id} WHERE {is_waiting}",
    "lock_confirmable": """
SELECT {claimed_columns} FROM {ids} {by_id} WHERE {confirmable} FOR UPDATE {of_o}
""",
    "lock_requeued": """
SELECT {claimed_columns} FROM {ids} {by_id} WHERE {is_due} AND {requeued} FOR UPDATE {of_o}
""",
    "fail": """
UPDATE {outbox} AS o
SET o.claim_token = NULL, o.sent_at = NULL, o.last_error = :error, o.status = 'FAILED'
WHERE o.id = :id
""",
}

# The key repeats the aggregate id.
RECORD_COLUMNS = (
    *("payload", "headers", "message_id", "event_type"),
    *("aggregate_type", "aggregate_id", "aggregate_id"),
)
_FRAGMENTS = {
    "confirmable": "(o.sent_at = {mark} OR ({is_due} AND NOT {requeued}))",
    "is_waiting": "(o.sent_at = {mark} OR {is_due})",
    "waiting_columns": (
        "o.id, o.message_id, o.event_type, o.created_at, {now}, {is_due} AND {requeued}"
    ),
    "is_due": f"o.{DUE}",
    "requeued": _REQUEUED,
    "receipt": f"'{CDC_RECEIPT}'",
    "record_bytes": " + ".join(f"octet_length(o.{name})" for name in RECORD_COLUMNS),
}
_POSTGRESQL_FRAGMENTS = {
    "unconfirmed_rows": "{outbox} AS o WHERE o.sent_at = {mark}",
    "due_rows": f"{{outbox}} AS o WHERE o.{DUE}",
    "unsent_rows": f"{{outbox}} AS o WHERE o.{UNSENT}",
    "id": "o.id + 0",
    "now": "clock_timestamp()",
}
_MYSQL_FRAGMENTS = {
    "unconfirmed_rows": "{outbox} AS o FORCE INDEX ({ended}) WHERE o.sent_at = {mark}",
    "due_rows": "{outbox} AS o FORCE INDEX ({due}) WHERE o.due_sort IS NOT NULL",
    "unsent_rows": "{outbox} AS o FORCE INDEX ({unsent}) WHERE o.unsent = 1",
    "id": "o.id",
    "now": "UTC_TIMESTAMP(6)",
}

# Statistics from an outage say that most rows are unconfirmed, which would lead to a table scan.
# A bitmap scan would visit the dead tuples of confirmed rows again and again, until a vacuum.
_INDEX_SCANS_ONLY = Sql("""
SELECT set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
    set_config('jit', 'off', true)
""")


@attrs.frozen(kw_only=True)
class CdcSql:
    """The statements for one table.

    Attributes:
        opening: The first statement of a transaction that reads by ``sent_at``, if any.
        snapshot_condition: Selects the unsent and the unconfirmed rows.
        server: Returns a value that changes with a failover.
        waiting_ids: Selects unconfirmed, PENDING and PROCESSING rows, up to ``limit`` above
            ``after_id``.
        unconfirmed_ids: Selects all unconfirmed rows.
        any_unconfirmed: Selects one of them.
        requeued_ids: Selects the rows up to ``top`` that an UPDATE may have requeued.
        lag: Returns the number of unconfirmed rows, their oldest ``created_at`` and the time.
        oversized: Selects up to ``limit`` unsent rows whose ``RECORD_COLUMNS`` exceed ``largest``.
        confirm: Marks rows as sent by id, except requeued ones.
        release: Makes unconfirmed rows PENDING by id.
        confirmable_ids: Selects, by message id, the rows that ``confirm`` would change.
        waiting: Selects the rows of ``waiting_ids`` by id, with the time and whether each is
            requeued.
        lock_confirmable: Selects the rows that ``confirm`` would change, and waits for their locks.
        lock_requeued: Selects requeued rows by id, and waits for their locks.
        fail: Marks the row ``id`` FAILED with ``error``.
    """

    opening: Sql | None
    snapshot_condition: str
    server: Sql
    waiting_ids: Sql
    unconfirmed_ids: Sql
    any_unconfirmed: Sql
    requeued_ids: Sql
    lag: Sql
    oversized: Sql
    confirm: Sql
    release: Sql
    confirmable_ids: Sql
    waiting: Sql
    lock_confirmable: Sql
    lock_requeued: Sql
    fail: Sql


def cdc_sql(table: sa.Table, dialect: sa.Dialect) -> CdcSql | None:
    """Return the statements for a table, or ``None`` on SQLite."""
    if dialect.name == "sqlite":
        return None
    if dialect.name == "postgresql":
        texts, opening = _POSTGRESQL, _INDEX_SCANS_ONLY
        fragments = _POSTGRESQL_FRAGMENTS | postgresql.FRAGMENTS
    else:
        texts, opening = _MYSQL, None
        fragments = _MYSQL_FRAGMENTS | mysql.FRAGMENTS
    names = _FRAGMENTS | fragments | names_of(table, dialect)
    # On MySQL and MariaDB, the generated column has the index.
    unsent = UNSENT if dialect.name == "postgresql" else "unsent = 1"
    return CdcSql(
        opening=opening,
        snapshot_condition=f"({unsent} OR sent_at = {fragments['mark']})",
        **{name: render(text, names) for name, text in texts.items()},
    )
