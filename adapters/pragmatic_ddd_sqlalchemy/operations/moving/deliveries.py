"""Gives deliveries to another subscriber, and rebuilds their queues.

A queue's key is a hash of the group, the subscriber and the aggregate. The queues of both sides are
therefore deleted, and their unfinished deliveries are appended again in their order. That also
merges two backlogs, and fences a suspended process that still has a claim under the old name.
"""

import itertools
import json
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.backends.selection import force_index
from pragmatic_ddd_sqlalchemy.deliveries.selection import FINISHED, UNFINISHED
from pragmatic_ddd_sqlalchemy.durable.new_rows import NewQueue
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryReference, QueueKey, QueueRow, StoredTime
from pragmatic_ddd_sqlalchemy.durable.tables import MESSAGE_INDEX, DurableTables, hashed_key
from pragmatic_ddd_sqlalchemy.operations.moving.names import Rename, SubscriberKey, belongs_to
from pragmatic_ddd_sqlalchemy.operations.outbox_operations import Progress
from pragmatic_ddd_sqlalchemy.primitives.sql import Values, column_names
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql, time_text

_IDS_PER_PAGE = 2000
_MAX_BYTES_IN_MEMORY = 4_000_000
_MAX_LISTED = 100


class _Delivery(DeliveryReference):
    consumer_group: str
    subscriber: str
    aggregate_type: str
    aggregate_id: str
    event_type: str
    seq: int | None
    status: str
    due_at: StoredTime


class OvertakenAggregate(NamedTuple):
    """An aggregate with an unfinished event that arrived before one that has been handled."""

    subscriber: str
    aggregate_type: str
    aggregate_id: str


@attrs.define(kw_only=True)
class MergeReport:
    """What happened while both names were in use.

    Attributes:
        duplicates: The number of events that both had, and of which one delivery remains.
        handled_twice: How many of those both have handled.
        overtaken_aggregates: The number of overtaken aggregates.
        overtaken: The first of them.
    """

    duplicates: int = 0
    handled_twice: int = 0
    overtaken_aggregates: int = 0
    overtaken: list[OvertakenAggregate] = attrs.Factory(list)


@attrs.frozen
class DeliveryMove:
    """Works in the caller's transaction, and holds one page of rows at a time.

    Attributes:
        connection: The transaction.
        tables: The tables.
        targets: The new key of each subscriber.
        saga: The name of a renamed saga, which is the aggregate type of its timeouts and events.
        saga_readers: The subscribers that have unfinished events of that aggregate type.
    """

    connection: sa.Connection
    tables: DurableTables
    targets: Mapping[SubscriberKey, SubscriberKey]
    saga: Rename | None
    saga_readers: Sequence[SubscriberKey]

    def run(self, on_progress: Progress, *, is_merge: bool) -> MergeReport:
        """Move the deliveries. Without ``is_merge``, the targets must have none."""
        table = self.tables.deliveries
        report = MergeReport()
        requeued = [*self.targets.values(), *self.saga_readers]
        self._delete_queues([*self.targets, *requeued])
        self._lock_unfinished([*self.targets, *requeued])
        if is_merge:
            for page in self._pages(self._ids(self.targets, DeliveryStatus)):
                on_progress(self._drop_duplicates(page, report))
        update = BatchSql(table).update("consumer_group subscriber aggregate_type queue_key seq")
        finished = self._ids(self.targets, FINISHED).order_by(table.c.id + 0)
        # Ids give the order of arrival, but a read model's past events and an event that fills a
        # gap are put in front. Each row therefore ranks with the lowest id that waits behind it.
        arrival = sa.func.min(table.c.id).over(
            partition_by=table.c.queue_key, order_by=table.c.seq.desc(), rows=(None, 0)
        )
        unfinished = self._ids([*self.targets, *requeued], UNFINISHED).order_by(
            arrival, table.c.seq
        )
        for page in itertools.chain(self._pages(finished), self._pages(unfinished)):
            renamed = [self._renamed(row) for row in page]
            self._enqueue([row for row in renamed if row["seq"] is not None])
            # The statement does not set due_at, and a batch cannot encode it.
            update.execute(self.connection, [{**row, "due_at": None} for row in renamed])
            on_progress(sum(_owner(row) in self.targets for row in page))
        if is_merge:
            self._find_overtaken(requeued, report)
        return report

    def _delete_queues(self, keys: Sequence[SubscriberKey]) -> None:
        """Count a takeover for each claimed delivery, because its call may have been cut off."""
        queues = self.tables.queues
        table = self.tables.deliveries
        # These come first, because a suspended owner may still give one a queue.
        unqueued = sa.update(table).where(belongs_to(table, keys), table.c.claim_at.is_not(None))
        claimed = unqueued.where(table.c.claim_token.is_not(None))
        self.connection.execute(claimed.values(takeovers=table.c.takeovers + 1))
        self.connection.execute(unqueued.values(claim_token=None, claim_at=None))
        is_moved = belongs_to(queues, keys)
        claims = sa.select(*queues.c["queue_key", "head", "claimed"]).where(
            is_moved, queues.c.claimed > 0
        )
        for queue_key, head, claimed in self.connection.execute(claims.with_for_update()).all():
            in_claim = sa.update(table).where(
                table.c.queue_key == queue_key, table.c.seq.between(head, head + claimed - 1)
            )
            self.connection.execute(in_claim.values(takeovers=table.c.takeovers + 1))
        self.connection.execute(sa.delete(queues).where(is_moved))

    def _lock_unfinished(self, keys: Iterable[SubscriberKey]) -> None:
        """Wait for handlers that have outlived their lease, whose deliveries may still finish."""
        table = self.tables.deliveries
        # By the primary key, because MySQL would also lock the first row after each range.
        lock = force_index(sa.select(table.c.id).with_for_update(), table, "PRIMARY")
        for page in self._pages(self._ids(keys, UNFINISHED)):
            self.connection.execute(lock.where(table.c.id.in_([row["id"] for row in page]))).all()

    def _ids(self, keys: Iterable[SubscriberKey], statuses: Iterable[str]) -> sa.Select[Any]:
        table = self.tables.deliveries
        has_status = table.c.status.in_([str(status) for status in statuses])
        return sa.select(table.c.id).where(has_status, belongs_to(table, keys))

    def _pages(self, ids: sa.Select[Any]) -> Iterator[list[_Delivery]]:
        """Yield the rows in order. The ids wait in a file: MySQL cannot write while it streams."""
        find = BatchSql(self.tables.deliveries).select(_Delivery, by="id")
        with tempfile.SpooledTemporaryFile(_MAX_BYTES_IN_MEMORY, "w+") as file:
            with self.connection.execute(ids.execution_options(yield_per=_IDS_PER_PAGE)) as result:
                for page in result.scalars().partitions():
                    file.write(json.dumps(page) + "\n")
            file.seek(0)
            for line in file:
                positions = {row_id: index for index, row_id in enumerate(json.loads(line))}
                rows = find.fetch(self.connection, [{"id": row_id} for row_id in positions])
                yield sorted(rows, key=lambda row: positions[row["id"]])

    def _drop_duplicates(self, page: Sequence[_Delivery], report: MergeReport) -> int:
        """Keep one delivery of each event, and return how many of the page were deleted."""
        sql = BatchSql(self.tables.deliveries)
        sources = {(row["message_id"], self.targets[_owner(row)]): row for row in page}
        keys = [{"message_id": message_id, **target._asdict()} for message_id, target in sources]
        find = sql.select(_Delivery, by="message_id consumer_group subscriber", index=MESSAGE_INDEX)
        dropped = []
        for target in find.fetch(self.connection, keys):
            source = sources[target["message_id"], _owner(target)]
            # Of two unfinished ones, the target may have failed for lack of the earlier work.
            duplicate = source if target["seq"] is None and source["seq"] is not None else target
            dropped.append(duplicate)
            report.handled_twice += source["status"] == target["status"] == DeliveryStatus.DONE
        report.duplicates += len(dropped)
        sql.delete().execute(self.connection, [{"id": row["id"]} for row in dropped])
        return sum(_owner(row) in self.targets for row in dropped)

    def _renamed(self, row: _Delivery) -> _Delivery:
        owner = _owner(row)
        target = self.targets.get(owner, owner)
        aggregate_type = row["aggregate_type"]
        # A finished delivery must still match the copies of its event that have been sent.
        if self.saga and aggregate_type == self.saga.old and row["seq"] is not None:
            aggregate_type = self.saga.new
        # The option may have changed since the event was stored, so the old key decides.
        is_ordered = row["queue_key"] != hashed_key(*owner, row["message_id"])
        scope = (aggregate_type, row["aggregate_id"]) if is_ordered else (row["message_id"],)
        return row | {
            "consumer_group": target.consumer_group,
            "subscriber": target.subscriber,
            "aggregate_type": aggregate_type,
            "queue_key": hashed_key(*target, *scope),
        }

    def _enqueue(self, rows: Sequence[_Delivery]) -> None:
        """Create or extend the queues, and set each row's ``seq``."""
        by_queue: dict[str, list[_Delivery]] = {}
        for row in rows:
            by_queue.setdefault(row["queue_key"], []).append(row)
        sql = BatchSql(self.tables.queues)
        reserve = sql.insert(" ".join(column_names(NewQueue)), or_add_to="tail")
        reserve.execute(self.connection, [self._queue_of(queued) for queued in by_queue.values()])
        keys = [QueueKey(queue_key=key) for key in by_queue]
        for queue in sql.select(QueueRow, by="queue_key").fetch(self.connection, keys):
            queued = by_queue[queue["queue_key"]]
            for seq, row in enumerate(queued, queue["tail"] - len(queued)):
                row["seq"] = seq

    def _queue_of(self, queued: Sequence[_Delivery]) -> Values:
        first = queued[0]
        is_blocked = first["status"] == DeliveryStatus.FAILED
        return {
            **_owner(first)._asdict(),
            "queue_key": first["queue_key"],
            "event_type": first["event_type"],
            "due_at": None if is_blocked else time_text(self.connection, utc(first["due_at"])),
            "head": 0,
            "tail": len(queued),
            "claimed": 0,
            "claim_token": None,
        }

    def _find_overtaken(self, subscribers: Sequence[SubscriberKey], report: MergeReport) -> None:
        table = self.tables.deliveries
        aggregate = table.c["subscriber", "aggregate_type", "aggregate_id"]
        first_unfinished = sa.func.min(sa.case((table.c.seq.is_not(None), table.c.id)))
        last_done = sa.func.max(sa.case((table.c.status == DeliveryStatus.DONE.value, table.c.id)))
        query = (
            sa.select(sa.func.count().over(), *aggregate)
            .where(belongs_to(table, subscribers))
            .group_by(table.c.queue_key, *aggregate)
            .having(first_unfinished < last_done)
            .order_by(*aggregate)
            .limit(_MAX_LISTED)
        )
        for total, *names in self.connection.execute(query):
            report.overtaken_aggregates = total
            report.overtaken.append(OvertakenAggregate(*names))


def _owner(row: _Delivery) -> SubscriberKey:
    return SubscriberKey(row["consumer_group"], row["subscriber"])
