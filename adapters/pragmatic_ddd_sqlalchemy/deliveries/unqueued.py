"""Deliveries without a queue row: those of the jobs that their own transaction has stored.

::

    unqueued ── claim ──▶ claimed on its own row ── success ──▶ DONE
        └───────────────────────────┴────── anything else ──▶ an ordinary queue, with the same claim

``claim_at`` and ``claim_token`` stand in for the queue's ``due_at`` and ``claim_token``. A delivery
never loses its queue again, so retries, renewals, takeovers and repairs know only queues.

A handler with a session locks its delivery during the call, which would block the renewal of a
lease on that row. Its claim therefore creates the queue.

Another job can *borrow* the generated key. Its sender cannot see an uncommitted owner of that key,
and the owner's claim cannot see an uncommitted queue. A job with a borrowed key is therefore
claimed only by a later transaction, which first moves the owner to that queue.
"""

from collections.abc import Collection, Sequence

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.durable.new_rows import NewQueue
from pragmatic_ddd_sqlalchemy.durable.rows import (
    UNQUEUED_SEQ,
    DeliveryId,
    DeliveryReference,
    QueueKey,
    QueuePosition,
    QueueRow,
    StoredTime,
)
from pragmatic_ddd_sqlalchemy.durable.tables import QUEUE_INDEX, DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import column_names
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchQuery, BatchSql, time_text


class UnqueuedRow(DeliveryReference):
    """A delivery, which has no queue unless ``claim_at`` is NULL."""

    consumer_group: str
    subscriber: str
    event_type: str
    takeovers: int
    due_at: StoredTime
    claim_token: str | None
    claim_at: StoredTime | None


class UnqueuedRows:
    """Gives such deliveries their queues, in the caller's transaction."""

    def __init__(self, tables: DurableTables) -> None:
        queues = BatchSql(tables.queues)
        deliveries = BatchSql(tables.deliveries)
        self._find = deliveries.select(UnqueuedRow, by="queue_key seq", index=QUEUE_INDEX)
        self._try_lock = deliveries.select(UnqueuedRow, by="id", skip_locked=True)
        self._lock = deliveries.select(UnqueuedRow, by="id", for_update=True)
        self._reserve = queues.insert(" ".join(column_names(NewQueue)), or_add_to="tail")
        self._reserved = queues.select(QueueRow, by="queue_key")
        self._lead = queues.update("head tail claimed claim_token due_at")
        self._place = deliveries.update("seq takeovers claim_token claim_at")

    def try_add_queues(
        self, connection: sa.Connection, keys: Collection[str]
    ) -> tuple[dict[str, QueueRow], set[str]]:
        """Return the new queues with these keys, and the keys whose deliveries are in use."""
        found = self._with_keys(connection, keys)
        queues = self.add_queues(connection, _locked(connection, self._try_lock, found))
        return queues, {row["queue_key"] for row in found} - queues.keys()

    def wait_and_add_queues(self, connection: sa.Connection, keys: Collection[str]) -> None:
        """Like ``try_add_queues``, but wait for the locks. No handler holds one of them."""
        found = self._with_keys(connection, keys)
        self.add_queues(connection, _locked(connection, self._lock, found))

    def add_queues(
        self, connection: sa.Connection, rows: Sequence[UnqueuedRow]
    ) -> dict[str, QueueRow]:
        """Move locked deliveries and their claims to queues, and return those by their keys.

        A queue exists already if a job that was given this one's generated key was committed first.
        The delivery then goes to its end, or to its front if it is claimed and the queue is not.
        """
        rows = sorted(rows, key=lambda row: row["queue_key"])
        self._reserve.execute(connection, [_queue_of(connection, row) for row in rows])
        keys = [QueueKey(queue_key=row["queue_key"]) for row in rows]
        queues = {queue["queue_key"]: queue for queue in self._reserved.fetch(connection, keys)}
        changes = []
        for row in rows:
            queue = queues[row["queue_key"]]
            seq = queue["tail"] - 1
            if row["claim_token"] and not queue["claim_token"]:
                seq = queue["head"] - 1
                queue = self._put_in_front(connection, row, queue)
                queues[row["queue_key"]] = queue
            has_lost_claim = row["claim_token"] is not None and seq > queue["head"]
            changes.append(
                {
                    "id": row["id"],
                    "seq": seq,
                    "takeovers": row["takeovers"] + has_lost_claim,
                    "claim_token": None,
                    "claim_at": None,
                }
            )
        self._place.execute(connection, changes)
        return queues

    def _put_in_front(
        self, connection: sa.Connection, row: UnqueuedRow, queue: QueueRow
    ) -> QueueRow:
        """Give a queue the delivery's claim, and trade its reserved position for a first one."""
        positions = {"head": queue["head"] - 1, "tail": queue["tail"] - 1}
        self._lead.execute(connection, [{**_queue_of(connection, row), **positions}])
        (changed,) = self._reserved.fetch(connection, [QueueKey(queue_key=row["queue_key"])])
        return changed

    def _with_keys(self, connection: sa.Connection, keys: Collection[str]) -> list[UnqueuedRow]:
        positions = [QueuePosition(queue_key=key, seq=UNQUEUED_SEQ) for key in keys]
        return [row for row in self._find.fetch(connection, positions) if row["claim_at"]]


def _locked(
    connection: sa.Connection, lock: BatchQuery[UnqueuedRow], rows: Sequence[UnqueuedRow]
) -> list[UnqueuedRow]:
    """Lock by the primary key, and return the deliveries that still have no queue."""
    ids = sorted(row["id"] for row in rows)
    locked = lock.fetch(connection, [DeliveryId(id=row_id) for row_id in ids])
    return [row for row in locked if row["claim_at"]]


def _queue_of(connection: sa.Connection, row: UnqueuedRow) -> NewQueue:
    lease_end = row["claim_at"] if row["claim_token"] else None
    return NewQueue(
        queue_key=row["queue_key"],
        consumer_group=row["consumer_group"],
        subscriber=row["subscriber"],
        event_type=row["event_type"],
        due_at=time_text(connection, utc(lease_end or row["due_at"])),
        head=0,
        tail=1,
        claimed=int(row["claim_token"] is not None),
        claim_token=row["claim_token"],
    )
