"""The outbox's indexes, as its DDL, its queries and Alembic autogenerate need to know them.

The ``due``, ``unsent`` and ``hindered`` indexes of the outbox cover only unsent rows. ``hindered``
holds the blocking rows: those that are claimed, waiting for a retry, or FAILED. PostgreSQL and
SQLite use partial indexes. MySQL and MariaDB have none, so stored generated columns are added and
indexed after the table is created.

The optional ``aggregate`` index covers all rows, and is meant for an operator's lookups. PostgreSQL
has no index hints, and would also choose it to find the unsent rows of an aggregate, which reads
all of that aggregate's history. So there it has the condition ``EVERY_ROW``, which only those
lookups repeat.
"""

import sqlalchemy as sa

OUTBOX_DDL = "ddl"  # the outbox's value of ``Table.info[DDL]``
PARTIAL_INDEX = "pragmatic_ddd.partial"  # key in ``Index.info``: MySQL and MariaDB omit the index
MYSQL = ("mysql", "mariadb")
AGGREGATE_INDEX = "aggregate"  # the suffix of the optional index on aggregate_id

DUE = "status IN ('PENDING', 'PROCESSING')"
UNSENT = "status NOT IN ('SENT', 'SKIPPED')"
BLOCKING = f"{UNSENT} AND (status <> 'PENDING' OR failures > 0 OR claim_token IS NOT NULL)"
FAILED = "status = 'FAILED'"
EVERY_ROW = "attempts >= 0"

# Each generated column is NULL for the rows that a partial index would exclude.
GENERATED = {
    "due_sort": ("DATETIME(6)", f"CASE WHEN {DUE} THEN due_at END"),
    "unsent": ("TINYINT", f"CASE WHEN {UNSENT} THEN 1 END"),
    "hindered": ("TINYINT", f"CASE WHEN {BLOCKING} THEN 1 END"),
}
GENERATED_KEYS = {
    "due": ("due_sort", "id"),
    "unsent": ("unsent", "aggregate_type", "aggregate_id", "id"),
    "hindered": ("hindered", "aggregate_type", "aggregate_id", "id"),
}


def every_row(outbox: sa.Table) -> sa.ColumnElement[bool]:
    """Return ``EVERY_ROW`` for a query. With a parameter, it would not match the index."""
    return outbox.c.attempts >= sa.literal_column("0")


def index_name(table: sa.Table, suffix: str) -> str:
    """Return the name of the table's index with this suffix, such as ``due``."""
    return f"{table.name}_{suffix}"
