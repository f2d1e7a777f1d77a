"""The SQL for rows that a change data capture connector sends."""

from collections.abc import Mapping
from typing import Self

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import names_of
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import DUE
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, render

NEEDS_SERVER = (
    "change data capture needs PostgreSQL, MariaDB or MySQL, got SQLite: set outbox.mode to relay"
)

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
    "aggregates_up_to": """
SELECT u.id, u.aggregate_type, u.aggregate_id FROM (
    (SELECT o.id, o.aggregate_type, o.aggregate_id FROM {unconfirmed_rows} AND {id} <= :top
    ORDER BY {id} DESC LIMIT :limit)
    UNION ALL
    (SELECT o.id, o.aggregate_type, o.aggregate_id FROM {unsent_rows} AND {id} <= :top
    ORDER BY {id} DESC LIMIT :limit)
) AS u ORDER BY u.id DESC LIMIT :limit
""",
    "due_types": "SELECT DISTINCT o.event_type FROM {due_rows}",
    "due_of_type": """
SELECT o.id, o.aggregate_type FROM {due_rows} AND o.event_type = :name ORDER BY {id} LIMIT :limit
""",
    "unconfirmed_ids": "SELECT o.id FROM {unconfirmed_rows}",
    "any_unconfirmed": "SELECT o.id FROM {unconfirmed_rows} LIMIT 1",
    "requeued_ids": "SELECT o.id FROM {due_rows} AND {requeued} AND {id} <= :top",
    "lag": "SELECT count(*), min(o.created_at), {now} FROM {unconfirmed_rows}",
    "oversized": """
SELECT o.message_id FROM {unsent_rows} AND {record_bytes} > :largest ORDER BY {id} LIMIT :limit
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
        "o.id, o.message_id, o.event_type, o.created_at, {now}, {is_due}, {is_due} AND {requeued}"
    ),
    "is_due": f"o.{DUE}",
    "requeued": _REQUEUED,
    "record_bytes": " + ".join(f"octet_length(o.{name})" for name in RECORD_COLUMNS),
}


@attrs.frozen(kw_only=True)
class CdcSql:
    """The change data capture statements for one outbox table.

    Attributes:
        opening: The first statement of a transaction that reads by ``sent_at``, if any.
        snapshot_condition: Selects the unsent and the unconfirmed rows.
        server: Returns a value that changes with a failover.
        waiting_ids: Selects unconfirmed, PENDING and PROCESSING rows, up to ``limit`` above
            ``after_id``.
        aggregates_up_to: Selects the aggregates of the last ``limit`` unconfirmed or unsent rows
            up to ``top``, in descending order.
        due_types: Selects the event types of the PENDING and PROCESSING rows.
        due_of_type: Selects the first ``limit`` of those rows that have the event type ``name``.
        unconfirmed_ids: Selects all unconfirmed rows.
        any_unconfirmed: Selects one of them.
        requeued_ids: Selects the rows up to ``top`` that an UPDATE may have requeued.
        lag: Returns the number of unconfirmed rows, their oldest ``created_at`` and the time.
        oversized: Selects up to ``limit`` unsent rows whose ``RECORD_COLUMNS`` exceed ``largest``.
        confirm: Marks rows as sent with ``receipt`` by id, except requeued ones.
        release: Makes unconfirmed rows PENDING by id.
        confirmable_ids: Selects, by message id, the rows that ``confirm`` would change.
        waiting: Selects the rows of ``waiting_ids`` by id, with the time and whether each is
            due and requeued.
        lock_confirmable: Selects the rows that ``confirm`` would change, and waits for their locks.
        lock_requeued: Selects requeued rows by id, and waits for their locks.
        fail: Marks the row ``id`` FAILED with ``error``.
    """

    opening: Sql | None
    snapshot_condition: str
    server: Sql
    waiting_ids: Sql
    aggregates_up_to: Sql
    due_types: Sql
    due_of_type: Sql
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

    @classmethod
    def of(
        cls,
        table: sa.Table,
        dialect: sa.Dialect,
        texts: Mapping[str, str],
        fragments: Mapping[str, str],
        *,
        opening: Sql | None,
        unsent: str,
    ) -> Self:
        """Add the shared statements to a database's own. ``unsent`` selects the unsent rows."""
        names = {**_FRAGMENTS, **fragments, **names_of(table, dialect)}
        return cls(
            opening=opening,
            snapshot_condition=f"({unsent} OR sent_at = {fragments['mark']})",
            **{name: render(text, names) for name, text in {**_SHARED, **texts}.items()},
        )
