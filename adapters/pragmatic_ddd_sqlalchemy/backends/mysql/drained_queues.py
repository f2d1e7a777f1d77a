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
from pragmatic_ddd_sqlalchemy.backends.mysql.syntax import MySqlSyntax
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.tables import QUEUE_INDEX, DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, as_dicts, render
from pragmatic_ddd_sqlalchemy.rows import as_json


class DrainedQueues:
    """Finds and deletes drained queues, without waiting for a locked one. Thread-safe."""

    release_fields = frozenset(
        {
            "key",
            "subscriber",
            "claim_token",
            "deadline",
            "deliveries",
            "finished",
            "is_drained",
            "is_revoked",
            "place",
            "is_unqueued",
        }
    )

    def __init__(self, tables: DurableTables) -> None:
        syntax = MySqlSyntax()
        names: dict[str, str | sa.Table] = {
            "claims": syntax.batch(tables.queues, "queue_key claim_token"),
            "drained": syntax.batch(tables.queues, "queue_key claim_token head tail"),
            "queue_index": QUEUE_INDEX,
            "table": tables.queues,
        }
        find = render(delivery_sql.FIND_DRAINED, names)
        self._find = Sql(find.text, tables.queues, {"{deliveries}": tables.deliveries})
        self._delete = render(delivery_sql.DELETE_DRAINED, names)

    def candidates(
        self, group: Group | None, queues: Sequence[ClaimedQueue]
    ) -> Sequence[ClaimedQueue]:
        # Claiming these queues has read or verified their subscriptions.
        return [] if group is None else _may_be_drained(group, queues)

    def release(
        self, connection: sa.Connection, queues: Sequence[ClaimedQueue]
    ) -> dict[ClaimedQueue, bool]:
        """Delete drained queues, and return them. The caller must release all others."""
        claims = [{"queue_key": queue.key, "claim_token": queue.claim_token} for queue in queues]
        drained = as_dicts(self._find.execute(connection, {"batch": as_json(claims)}))
        if stored := [row for row in drained if row["head"] is not None]:
            parameters = {"batch": as_json(stored), "count": len(stored)}
            if self._delete.execute(connection, parameters).rowcount < len(stored):
                return {}  # it is unknown which remain, and releasing a deleted one does nothing
        deleted = {(row["queue_key"], row["claim_token"]) for row in drained}
        return {queue: True for queue in queues if (queue.key, queue.claim_token) in deleted}


def _may_be_drained(group: Group, queues: Sequence[ClaimedQueue]) -> list[ClaimedQueue]:
    """Return the claims that have finished all their deliveries, and need wake no dependent."""
    dependents = group.dependents()
    return [
        queue
        for queue in queues
        if queue.finished == len(queue.deliveries) and queue.subscriber not in dependents
    ]
