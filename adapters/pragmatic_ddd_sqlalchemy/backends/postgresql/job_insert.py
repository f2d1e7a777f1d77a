"""Inserts the outbox rows and the deliveries of jobs in one statement, on PostgreSQL."""

import datetime as dt
from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd_sqlalchemy.backends.interfaces.shortcuts import JobSubscription
from pragmatic_ddd_sqlalchemy.backends.postgresql.delivery_sql import FRAGMENTS
from pragmatic_ddd_sqlalchemy.backends.postgresql.syntax import PostgreSqlSyntax
from pragmatic_ddd_sqlalchemy.durable.rows import UNQUEUED_SEQ, DeliveryMessage
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, Values, column_names, render
from pragmatic_ddd_sqlalchemy.rows import as_json

# It reads no table, so its plan does not depend on their sizes.
_INSERT = """
WITH job AS MATERIALIZED (
    SELECT *, row_number() OVER () AS place, CAST(:now AS timestamptz) AS clock FROM {jobs}
), sent AS (
    INSERT INTO {outbox} ({message_columns}, status, attempts, failures, due_at, created_at,
        sent_at, receipt)
    SELECT {message_columns}, 'SENT', 0, 0, clock, clock, clock, CAST(:receipt AS text) FROM job
)
INSERT INTO {deliveries} ({message_columns}, consumer_group, subscriber, topic, queue_key, seq,
    status, attempts, failures, takeovers, is_started, created_at, status_at, due_at, claim_at)
SELECT {message_columns}, {group}, subscriber, '', {queue_key}, {unqueued_seq},
    'PENDING', 0, 0, 0, 0, clock, clock, due_at,
    due_at - make_interval(secs => CAST(:backdating AS float))
FROM job JOIN json_to_recordset(CAST(:subscriptions AS json))
        AS s (subscriber text, event_type text, is_ordered integer) USING (event_type),
    LATERAL (SELECT clock + (place - 1 - CAST(:count AS bigint)) * interval '1 us' AS due_at) AS d
ORDER BY place
"""


class JobInsertStatement:
    """Implements ``IJobInsert``. It sends each payload once. Thread-safe."""

    def __init__(self, outbox: sa.Table, tables: DurableTables, group: str) -> None:
        self._group = group
        columns = column_names(DeliveryMessage)
        fragments = {
            "jobs": PostgreSqlSyntax().batch(tables.deliveries, " ".join(columns)),
            "message_columns": ", ".join(columns),
            "unqueued_seq": str(UNQUEUED_SEQ),
            **FRAGMENTS,
        }
        named_tables = {"{outbox}": outbox, "{deliveries}": tables.deliveries}
        self._sql = Sql(render(_INSERT, fragments).text, other_tables=named_tables)

    def insert(
        self,
        connection: sa.Connection,
        jobs: Sequence[Values],
        subscriptions: Sequence[JobSubscription],
        now: dt.datetime,
        backdating: dt.timedelta,
    ) -> None:
        parameters = {
            "batch": as_json(jobs),
            "count": len(jobs),
            "subscriptions": as_json([subscription._asdict() for subscription in subscriptions]),
            "group": self._group,
            "now": now,
            "backdating": backdating.total_seconds(),
            "receipt": STORED_RECEIPT,
        }
        self._sql.execute(connection, parameters)
