"""MySQL's statements for rows that a change data capture connector sends."""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.cdc import CdcSql
from pragmatic_ddd_sqlalchemy.backends.mysql.outbox import FRAGMENTS

_TEXTS = {
    "server": "SELECT @@server_id",
    "confirm": """
UPDATE {ids} {by_id}
SET o.sent_at = UTC_TIMESTAMP(6), o.receipt = :receipt, o.status = 'SENT'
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
_FRAGMENTS = {
    "unconfirmed_rows": "{outbox} AS o FORCE INDEX ({ended}) WHERE o.sent_at = {mark}",
    "due_rows": "{outbox} AS o FORCE INDEX ({due}) WHERE o.due_sort IS NOT NULL",
    "unsent_rows": "{outbox} AS o FORCE INDEX ({unsent}) WHERE o.unsent = 1",
    "id": "o.id",
    "now": "UTC_TIMESTAMP(6)",
}


def cdc_sql(table: sa.Table, dialect: sa.Dialect) -> CdcSql:
    """Return the statements for a table."""
    unsent = "unsent = 1"  # the generated column has the index
    return CdcSql.of(table, dialect, _TEXTS, _FRAGMENTS | FRAGMENTS, opening=None, unsent=unsent)
