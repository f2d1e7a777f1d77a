"""Stores a single event in two statements, on MySQL and MariaDB (ADR 0039).

It follows the protocol of ``appending``, and takes the same locks in the same order. But it assumes
that the event is new and that the subscriptions are unchanged, and the statement that locks the
queues verifies this. For a duplicate, a resend, a late event or a changed subscription, that
statement changes nothing, and the transaction continues with ``Appender.append``.
"""

import datetime as dt
import functools
from collections.abc import Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import ClaimRequest, Stored
from pragmatic_ddd_sqlalchemy.backends.interfaces.shortcuts import (
    IAppender,
)
from pragmatic_ddd_sqlalchemy.backends.mysql import delivery_sql
from pragmatic_ddd_sqlalchemy.backends.mysql.delivery_sql import SUBSCRIPTION_COLUMNS, numbered
from pragmatic_ddd_sqlalchemy.backends.mysql.syntax import MySqlSyntax
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.late_events import (
    warn_of_late_events,
)
from pragmatic_ddd_sqlalchemy.durable.new_rows import NewDelivery, NewQueue, NewRows
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryReference, QueuePosition
from pragmatic_ddd_sqlalchemy.durable.tables import MESSAGE_INDEX, QUEUE_INDEX, DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, column_names, render
from pragmatic_ddd_sqlalchemy.rows import as_json

_EPOCH = dt.datetime.fromtimestamp(0, dt.UTC)
# Each number of subscriptions has its own statements, whose length grows with it.
_MAX_SUBSCRIPTIONS = 32


class SingleEventInsert:
    """Inserts the deliveries of one event in the caller's transaction. Thread-safe."""

    store_fields = frozenset(
        {
            "subscriber",
            "dependencies",
            "limit",
            "concurrency",
            "held",
            "latest_only",
            "ticks_only",
            "fair_by",
            "schedules",
            "never_ticks",
            "runs_jobs",
            "marks_deliveries",
        }
    )

    def __init__(self, tables: DurableTables, outbox: sa.Table | None, appender: IAppender) -> None:
        self._appender = appender
        self._tables = {
            "{subscriptions}": tables.subscriptions,
            "{queues}": tables.queues,
            "{deliveries}": tables.deliveries,
        }
        if outbox is not None:
            self._tables["{outbox}"] = outbox
        self._reserve_sql = functools.cache(self._build_reserve_sql)
        self._insert_sql = functools.cache(self._build_insert_sql)

    def store(
        self,
        connection: sa.Connection,
        expected: Group,
        events: Sequence[ReceivedEvent],
        requests: Sequence[ClaimRequest],
    ) -> Stored | None:
        """Store a single new event if the subscriptions are as expected; otherwise change nothing.

        Raises:
            IntegrityError: Another transaction has just stored the event.
        """
        if len(events) != 1:
            return None
        group = attrs.evolve(expected, now=_EPOCH)
        rows = self._appender.new_rows(connection, group, events, requests, assume_new=True)
        if not rows.deliveries or len(rows.chunks()) > 1:
            return None
        affected_rows = self._reserve(connection, group, events[0], rows)
        if not affected_rows:
            return None
        # The server counts 1 for an inserted row and 2 for an updated one.
        if affected_rows == len(rows.queues):
            tails = {key: queue["tail"] for key, queue in rows.queues.items()}
            tokens = {key: queue["claim_token"] for key, queue in rows.queues.items()}
        else:
            queues = self._appender.read_queues(connection, rows)
            warn_of_late_events(rows, queues)  # a later one may have held the lock meanwhile
            tails = {queue["queue_key"]: queue["tail"] for queue in queues}
            tokens = {queue["queue_key"]: queue["claim_token"] for queue in queues}
        for delivery in rows.deliveries:
            delivery["seq"] += tails[delivery["queue_key"]]
        claimed_keys = [key for key, token in tokens.items() if token == rows.claim_token]
        return rows.result(self._insert(connection, rows.deliveries, claimed_keys))

    def _reserve(
        self, connection: sa.Connection, group: Group, event: ReceivedEvent, rows: NewRows
    ) -> int:
        """Lock or create the queues, and return the number of affected rows."""
        message = event.message
        subscriptions = _subscriptions_for(group, message.event_type)
        if len(subscriptions) > _MAX_SUBSCRIPTIONS:
            return 0
        possible_ids = self._appender.possible_ids([message])
        parameters = {
            "batch": as_json(list(rows.queues.values())),
            "group": group.name,
            "event_type": message.event_type,
            "message_id": message.message_id,
            "aggregate_version": message.aggregate_version,
            **numbered(subscriptions),
            **numbered({"possible_id": message_id} for message_id in possible_ids),
            **numbered({"queue_key": key} for key in rows.queues),
        }
        statement = self._reserve_sql(
            len(rows.queues),
            len(subscriptions),
            len(possible_ids),
            is_from_outbox=event.is_from_outbox,
        )
        return statement.execute(connection, parameters).rowcount

    def _insert(
        self,
        connection: sa.Connection,
        deliveries: Sequence[NewDelivery],
        claimed_keys: Sequence[str],
    ) -> Sequence[DeliveryReference]:
        """Insert the deliveries, and return those in the claimed queues."""
        result = self._insert_sql(len(deliveries)).execute(connection, numbered(deliveries))
        # Only the first id is reported, and the others need not be consecutive.
        if claimed_keys and len(deliveries) == 1 and result.lastrowid:
            message_id = deliveries[0]["message_id"]
            return [
                {"id": result.lastrowid, "queue_key": claimed_keys[0], "message_id": message_id}
            ]
        positions = [QueuePosition(queue_key=key, seq=0) for key in claimed_keys]
        return self._appender.read_references(connection, positions)

    def _build_reserve_sql(
        self, queue_count: int, subscription_count: int, id_count: int, *, is_from_outbox: bool
    ) -> Sql:
        columns = column_names(NewQueue)
        text = delivery_sql.reserve_text(
            columns,
            queue_count=queue_count,
            subscription_count=subscription_count,
            id_count=id_count,
            has_outbox=is_from_outbox and "{outbox}" in self._tables,
        )
        fragments = {
            "new_queues": MySqlSyntax().batch(self._tables["{queues}"], " ".join(columns)),
            "message_index": MESSAGE_INDEX,
            "queue_index": QUEUE_INDEX,
        }
        return Sql(render(text, fragments).text, other_tables=self._tables)

    def _build_insert_sql(self, row_count: int) -> Sql:
        text = delivery_sql.insert_text(column_names(NewDelivery), row_count)
        return Sql(text, other_tables=self._tables)


def _subscriptions_for(group: Group, event_type: str) -> list[dict[str, object]]:
    """Return the subscriptions that determine the new rows, as the statement selects them."""
    relevant = []
    for row in group.rows:
        is_paused = bool(row["is_paused"] or row["probe_at"])
        if is_paused or row["event_type"] == event_type:
            columns = {name: row.get(name) for name in SUBSCRIPTION_COLUMNS}
            relevant.append(columns | {"is_paused": int(is_paused)})
    return relevant
