"""Puts past events at the front of their queues, ahead of the live events that wait there."""

import datetime as dt
from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd.errors import ClaimLostError
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.deliveries.queues import QueueRows
from pragmatic_ddd_sqlalchemy.durable.new_rows import NewDelivery, NewQueue
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryId, QueueKey, QueueRow
from pragmatic_ddd_sqlalchemy.durable.tables import MESSAGE_INDEX, hashed_key
from pragmatic_ddd_sqlalchemy.primitives.sql import column_names
from pragmatic_ddd_sqlalchemy.read_models.definition import ReadModel
from pragmatic_ddd_sqlalchemy.read_models.snapshot import PastEvent
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql, time_text
from pragmatic_ddd_sqlalchemy.tables import ERASED

_SKIPPED = {"status": DeliveryStatus.SKIPPED.value, "seq": None, "payload": None, "headers": None}


class DeliveryLockedError(Exception):
    """Another transaction has locked a delivery that is to be replaced."""


class _DeliveryOfMessage(DeliveryId):
    consumer_group: str
    subscriber: str


class Prepender:
    """Inserts the deliveries of a paused read model in the caller's transaction."""

    def __init__(self, model: ReadModel) -> None:
        self._model = model
        self._queues = QueueRows(model.durable)
        queues = BatchSql(model.durable.queues)
        deliveries = BatchSql(model.durable.deliveries)
        self._reserve = queues.insert(" ".join(column_names(NewQueue)), or_add_to="head")
        self._reserved = queues.select(QueueRow, by="queue_key")
        self._reschedule = queues.update("event_type due_at claimed claim_token")
        self._find = deliveries.select(_DeliveryOfMessage, by="message_id", index=MESSAGE_INDEX)
        self._lock = deliveries.select(DeliveryId, by="id", skip_locked=True)
        self._delete = deliveries.delete()
        self._insert = deliveries.insert(" ".join(column_names(NewDelivery)))

    def prepend(
        self,
        connection: sa.Connection,
        events: Sequence[PastEvent],
        *,
        now: dt.datetime,
        idle_since: dt.datetime,
    ) -> None:
        """Store events, which are given newest first, in place of any deliveries that they have.

        An erased event gets a skipped delivery, so that a copy from the broker is a duplicate.

        Raises:
            ClaimLostError: One of the queues has been claimed after ``idle_since``.
            DeliveryLockedError: Waiting with the queues locked would delay other subscribers.
        """
        now_text = time_text(connection, now)
        deliveries = [self._delivery(event, now_text) for event in reversed(events)]
        queues: dict[str, NewQueue] = {}
        for delivery in deliveries:
            if delivery["queue_key"] not in queues:
                queues[delivery["queue_key"]] = NewQueue(
                    queue_key=delivery["queue_key"],
                    consumer_group=delivery["consumer_group"],
                    subscriber=delivery["subscriber"],
                    event_type=delivery["event_type"],
                    due_at=delivery["due_at"],
                    head=0,
                    tail=0,
                    claimed=0,
                    claim_token=None,
                )
            queues[delivery["queue_key"]]["head"] -= 1
        # In the order in which an append locks them.
        self._reserve.execute(connection, [queues[key] for key in sorted(queues)])
        reserved = self._reserved.fetch(connection, [QueueKey(queue_key=key) for key in queues])
        lease_ends = [queue["due_at"] for queue in reserved if queue["claimed"]]
        if any(lease_end and utc(lease_end) > idle_since for lease_end in lease_ends):
            raise ClaimLostError("a worker has claimed one of its events")
        self._reschedule.execute(connection, list(queues.values()))
        next_seq = {queue["queue_key"]: queue["head"] for queue in reserved}
        for delivery in deliveries:
            delivery["seq"] = next_seq[delivery["queue_key"]]
            next_seq[delivery["queue_key"]] += 1
        self._delete_earlier_deliveries(connection, events)
        erased_ids = self._erased_ids(connection, events)
        rows = [
            {**delivery, **_SKIPPED} if delivery["message_id"] in erased_ids else delivery
            for delivery in deliveries
        ]
        self._insert.execute(connection, rows)
        if with_gaps := {row["queue_key"] for row in rows if row["seq"] is None}:
            # A claim reschedules a queue with live events, which an old snapshot could miss here.
            changed = [
                queue for queue in reserved if queue["queue_key"] in with_gaps and not queue["tail"]
            ]
            self._queues.reschedule(connection, changed)

    def _erased_ids(self, connection: sa.Connection, events: Sequence[PastEvent]) -> set[str]:
        """Include the erasures since the snapshot. A later one waits for this transaction."""
        message_ids = [event["message_id"] for event in events]
        parts = [
            sa.select(table.c.message_id).where(
                table.c.message_id.in_(message_ids), table.c.headers == ERASED
            )
            for table in (self._model.outbox, self._model.archive)
        ]
        in_snapshot = {event["message_id"] for event in events if event["payload"] is None}
        return in_snapshot.union(connection.scalars(sa.union_all(*parts)))

    def _delete_earlier_deliveries(
        self, connection: sa.Connection, events: Sequence[PastEvent]
    ) -> None:
        """A stale handler then cannot commit, because the new deliveries have other row ids."""
        keys = [{"message_id": event["message_id"]} for event in events]
        earlier = [
            DeliveryId(id=row["id"])
            for row in self._find.fetch(connection, keys)
            if (row["consumer_group"], row["subscriber"]) == (self._model.group, self._model.name)
        ]
        if len(self._lock.fetch(connection, earlier)) < len(earlier):
            raise DeliveryLockedError
        self._delete.execute(connection, earlier)

    def _delivery(self, event: PastEvent, now: str) -> NewDelivery:
        model = self._model
        aggregate = event["aggregate_type"], event["aggregate_id"]
        return {
            **event,
            "consumer_group": model.group,
            "subscriber": model.name,
            "topic": model.topics[event["event_type"]],
            "queue_key": hashed_key(model.group, model.name, *aggregate),
            "seq": 0,
            "status": DeliveryStatus.PENDING.value,
            "attempts": 0,
            "failures": 0,
            "takeovers": 0,
            "is_started": 0,
            "created_at": now,
            "due_at": min(event["created_at"], now),  # older aggregates are claimed first
            "status_at": now,
        }
