"""PostgreSQL's statements for rows that a change data capture connector sends."""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.cdc import CdcSql
from pragmatic_ddd_sqlalchemy.backends.postgresql.outbox import FRAGMENTS
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import DUE, UNSENT
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql

# Conditions on rows that are read by id are wrapped in CASE, so that they match no other index.
_TEXTS = {
    "server": "SELECT pg_postmaster_start_time()",
    "confirm": """
UPDATE {outbox} AS o SET status = 'SENT', sent_at = clock_timestamp(), receipt = :receipt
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
_FRAGMENTS = {
    "unconfirmed_rows": "{outbox} AS o WHERE o.sent_at = {mark}",
    "due_rows": f"{{outbox}} AS o WHERE o.{DUE}",
    "unsent_rows": f"{{outbox}} AS o WHERE o.{UNSENT}",
    "id": "o.id + 0",
    "now": "clock_timestamp()",
}
# Statistics from an outage say that most rows are unconfirmed, which would lead to a table scan.
# A bitmap scan would visit the dead tuples of confirmed rows again and again, until a vacuum.
_INDEX_SCANS_ONLY = Sql("""
SELECT set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
    set_config('jit', 'off', true)
""")


def cdc_sql(table: sa.Table, dialect: sa.Dialect) -> CdcSql:
    """Return the statements for a table."""
    fragments = _FRAGMENTS | FRAGMENTS
    return CdcSql.of(table, dialect, _TEXTS, fragments, opening=_INDEX_SCANS_ONLY, unsent=UNSENT)
