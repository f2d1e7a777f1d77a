"""Marks the deliveries of separate calls as DONE in one statement, on MySQL (ADR 0043)."""

from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import ClaimedDelivery
from pragmatic_ddd_sqlalchemy.backends.interfaces.deliveries import DONE
from pragmatic_ddd_sqlalchemy.backends.mysql import delivery_sql
from pragmatic_ddd_sqlalchemy.backends.mysql.syntax import MySqlSyntax
from pragmatic_ddd_sqlalchemy.durable.rows import identity_of
from pragmatic_ddd_sqlalchemy.primitives.sql import render
from pragmatic_ddd_sqlalchemy.rows import as_json


class FinishedCalls:
    """Marks a batch of deliveries as DONE, without waiting for a locked one. Thread-safe."""

    complete_fields = frozenset(
        {
            "id",
            "queue_key",
            "message",
            "topic",
            "attempts",
            "failures",
            "takeovers",
            "crashes",
            "last_error",
        }
    )

    def __init__(self, deliveries: sa.Table) -> None:
        syntax = MySqlSyntax()
        names: dict[str, str | sa.Table] = {
            "finished": syntax.batch(deliveries, "id queue_key message_id takeovers"),
            "set_done": DONE,
            "now": syntax.now,
            "table": deliveries,
        }
        self._complete = render(delivery_sql.COMPLETE, names)

    def complete(
        self, connection: sa.Connection, deliveries: Sequence[ClaimedDelivery]
    ) -> Sequence[ClaimedDelivery] | None:
        batch = [identity_of(delivery) for delivery in deliveries]
        parameters = {"batch": as_json(batch), "count": len(batch)}
        marked_count = self._complete.execute(connection, parameters).rowcount
        # An UPDATE returns no rows, so a smaller count does not say which ones it has skipped.
        return deliveries if marked_count == len(batch) else None
