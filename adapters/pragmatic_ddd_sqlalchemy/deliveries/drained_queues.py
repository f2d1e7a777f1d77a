"""Releases queues whose deliveries are all finished, without a transaction, on MySQL (ADR 0039).

One statement finds the claimed queues that have no unfinished delivery in its snapshot. The next
deletes those whose row has not changed since. That is safe at any isolation level, because every
transaction that adds a delivery to a queue also moves its ``head`` or its ``tail``.

One statement cannot do both, since a DELETE locks every row that it reads, and would wait for them.
"""

from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import ClaimedQueue
from pragmatic_ddd_sqlalchemy.backends.mysql import delivery_sql
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.tables import QUEUE_INDEX, DurableTables
from pragmatic_ddd_sqlalchemy.rows import as_json
from pragmatic_ddd_sqlalchemy.sql import as_dicts
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql


class DrainedQueues:
    """The two statements. They wait for no locked queue. Thread-safe."""

    def __init__(self, tables: DurableTables) -> None:
        queues = BatchSql(tables.queues)
        fragments = {
            "claims": queues.source("mysql", "queue_key claim_token"),
            "drained": queues.source("mysql", "queue_key claim_token head tail"),
            "queue_index": QUEUE_INDEX,
        }
        self._find = TableSql(
            tables.queues,
            {"mysql": delivery_sql.FIND_DRAINED},
            fragments,
            other_tables={"{deliveries}": tables.deliveries},
        )
        self._delete = TableSql(tables.queues, {"mysql": delivery_sql.DELETE_DRAINED}, fragments)

    def release(
        self, connection: sa.Connection, queues: Sequence[ClaimedQueue]
    ) -> list[ClaimedQueue]:
        """Delete drained queues, and return them. The caller must release all others."""
        claims = [{"queue_key": queue.key, "claim_token": queue.claim_token} for queue in queues]
        drained = as_dicts(
            self._find.on(connection).execute(connection, {"batch": as_json(claims)})
        )
        if not drained:
            return []
        parameters = {"batch": as_json(drained), "count": len(drained)}
        if self._delete.on(connection).execute(connection, parameters).rowcount < len(drained):
            return []  # it is unknown which ones remain, and releasing a deleted one does nothing
        deleted = {(row["queue_key"], row["claim_token"]) for row in drained}
        return [queue for queue in queues if (queue.key, queue.claim_token) in deleted]


def may_be_drained(group: Group, queues: Sequence[ClaimedQueue]) -> list[ClaimedQueue]:
    """Return the claims that have finished all their deliveries, and need wake no dependent."""
    dependents = group.dependents()
    return [
        queue
        for queue in queues
        if queue.finished == len(queue.deliveries) and queue.subscriber not in dependents
    ]
