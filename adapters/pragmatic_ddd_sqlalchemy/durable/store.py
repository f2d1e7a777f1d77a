"""The SQLAlchemy implementation of ``IDeliveryStore``."""

import datetime as dt
import functools
import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TypeVar

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import (
    Claim,
    ClaimedDelivery,
    ClaimedQueue,
    ClaimRequest,
    DeliveryResult,
    DeliveryStatus,
    Registration,
    SubscriberBacklog,
)
from pragmatic_ddd_sqlalchemy.connections.outages import Outages
from pragmatic_ddd_sqlalchemy.dialects.batch_sql import BatchSql, as_rows
from pragmatic_ddd_sqlalchemy.durable.appending import Appender
from pragmatic_ddd_sqlalchemy.durable.claims import Claimer
from pragmatic_ddd_sqlalchemy.durable.clock import Clock, database_clock
from pragmatic_ddd_sqlalchemy.durable.deduplication import Deduplicator
from pragmatic_ddd_sqlalchemy.durable.queues import QueueRows
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryId
from pragmatic_ddd_sqlalchemy.durable.subscriptions import Group, SubscriptionRows, key_of
from pragmatic_ddd_sqlalchemy.durable.tables import STATUS_INDEX, DurableTables
from pragmatic_ddd_sqlalchemy.durable.transactions import ITransactions
from pragmatic_ddd_sqlalchemy.errors import is_unique_violation
from pragmatic_ddd_sqlalchemy.rows import truncated, utc
from pragmatic_ddd_sqlalchemy.tables import MAX_ERROR_LENGTH
from pragmatic_ddd_sqlalchemy.transactions import back_off

T = TypeVar("T")

_logger = logging.getLogger(__name__)

_BACKOFF_SECONDS = 2.0  # the longest time between two calls during an outage
_MAX_DUPLICATE_RETRIES = 10
_MAX_LOCK_ATTEMPTS = 5
_PENDING = (DeliveryStatus.PENDING.value, DeliveryStatus.RETRYING.value)


class SqlAlchemyDeliveryStore:
    """The deliveries of one consumer group. Thread-safe.

    Args:
        transactions: Runs its transactions.
        tables: The tables.
        group: The consumer group.
        lease: The duration of a claim.
        clock: Maps the database time to the time in use.
        event_names: For each name and alias that this process knows, all names of that event.
        outbox: The table from which all events come, if there is no broker.
    """

    def __init__(
        self,
        transactions: ITransactions,
        tables: DurableTables,
        group: str,
        lease: dt.timedelta,
        *,
        clock: Clock = database_clock,
        event_names: Mapping[str, Collection[str]] | None = None,
        outbox: sa.Table | None = None,
    ) -> None:
        self.group = group
        self._declared: dict[tuple[str, str], Registration] = {}
        self._transactions = transactions
        self._tables = tables
        self._lease = lease
        self._outages = Outages()
        self._subscriptions = SubscriptionRows(tables.subscriptions, group, clock)
        self._queues = QueueRows(tables)
        self._appender = Appender(
            tables, Deduplicator(tables.deliveries, event_names or {}), outbox
        )
        self._claimer = Claimer(tables, self._subscriptions, self._queues, lease, self._outages)
        self._delete = BatchSql(tables.deliveries).delete()

    def register(self, registrations: Sequence[Registration]) -> None:
        self._write(
            lambda connection, group: self._subscriptions.register(connection, group, registrations)
        )
        declared = {key_of(registration): registration for registration in registrations}
        self._declared = self._declared | declared  # a new dict, because other threads read it

    def heartbeat(
        self, registrations: Sequence[Registration]
    ) -> Mapping[tuple[str, str], dt.timedelta]:
        return self._write(
            lambda connection, group: self._subscriptions.heartbeat(
                connection, group, registrations
            )
        )

    def event_types(self) -> Collection[str]:
        stored = self._read(lambda _, group: {row["event_type"] for row in group.rows})
        return stored | {event_type for _, event_type in self._declared}

    def store(self, events: Sequence[ReceivedEvent]) -> Mapping[str, Collection[str]]:
        return self._write(lambda connection, group: self._append(connection, group, events))

    def store_in(
        self, connection: sa.Connection, events: Sequence[ReceivedEvent]
    ) -> Mapping[str, Collection[str]]:
        """Like ``store``, but in the transaction that fires their timers."""
        return self._append(connection, self._subscriptions.read(connection), events)

    def claim(self, requests: Sequence[ClaimRequest]) -> Sequence[Claim]:
        def claim(connection: sa.Connection) -> list[Claim]:
            deadline = self._deadline()
            group = self._subscriptions.read(connection)
            claims = [self._claimer.claim(connection, group, request) for request in requests]
            for result in claims:
                for queue in result.queues:
                    queue.deadline = deadline
            return claims

        with self._outages.watching():
            return self._transactions.write(claim)

    def renew(self, queues: Sequence[ClaimedQueue]) -> None:
        def renew(connection: sa.Connection) -> dict[ClaimedQueue, float]:
            deadline = self._deadline()
            group = self._subscriptions.read(connection)
            holds = self._queues.renew(connection, queues, group.now + self._lease)
            return {queue: deadline if is_held else 0.0 for queue, is_held in holds.items()}

        with self._outages.watching():
            for queue, deadline in self._transactions.write(renew).items():
                queue.deadline = deadline

    def release(self, queues: Sequence[ClaimedQueue]) -> Sequence[ClaimedQueue]:
        def release(connection: sa.Connection, group: Group) -> list[ClaimedQueue]:
            if connection.dialect.name != "sqlite":  # there, a handler's own lock causes errors
                self._refund_attempts(queues)
            for queue in queues:
                was_tried = queue.finished or queue.unmarked or queue.result
                if queue.is_probe and not was_tried and group.probe_at(queue.subscriber):
                    self._subscriptions.update(connection, queue.subscriber, probe_at=group.now)
            return self._queues.release(connection, group, queues)

        with self._outages.watching():
            return self._write(release)

    def abandon(self, queues: Sequence[ClaimedQueue]) -> None:
        for attempt in range(1, _MAX_LOCK_ATTEMPTS + 1):
            queues = self._transactions.write(
                functools.partial(self._queues.abandon, claims=queues)
            )
            if not queues:
                return
            back_off(attempt)

    def mark_started(self, delivery: ClaimedDelivery) -> bool:
        return self._transactions.write(
            lambda connection: self._queues.mark_started(connection, delivery)
        )

    def complete(self, deliveries: Sequence[ClaimedDelivery]) -> None:
        self._transactions.write(lambda connection: self.complete_in(connection, deliveries))

    def complete_in(self, connection: sa.Connection, deliveries: Sequence[ClaimedDelivery]) -> None:
        """Like ``complete``, but in a handler's transaction."""
        self._queues.complete(connection, deliveries)

    def set_probe(self, subscriber: str, pause: DeliveryResult | None) -> None:
        error = None if pause is None else truncated(pause.error, MAX_ERROR_LENGTH)
        self._write(
            lambda connection, group: self._subscriptions.update(
                connection,
                subscriber,
                probe_at=pause and group.now + pause.retry_in,
                **({} if error == "" else {"pause_error": error}),
            )
        )

    def has_work(self, requests: Sequence[ClaimRequest]) -> bool:
        return self._read(
            lambda connection, group: any(
                self._claimer.has_work(connection, group, request) for request in requests
            )
        )

    def backlogs(self) -> Sequence[SubscriberBacklog]:
        return self._read(lambda connection, group: backlogs_of(connection, self._tables, group))

    def purge(self, *, older_than: dt.timedelta, batch_size: int) -> int:
        table = self._tables.deliveries

        def purge(connection: sa.Connection, group: Group) -> int:
            old = sa.select(table.c.id).where(
                table.c.status.in_([DeliveryStatus.DONE.value, DeliveryStatus.SKIPPED.value]),
                table.c.consumer_group == group.name,
                table.c.subscriber.in_(group.subscribers),
                table.c.status_at <= group.now - older_than,
            )
            for name in ("mysql", "mariadb"):
                old = old.with_hint(table, f"FORCE INDEX ({STATUS_INDEX})", name)
            # Without a lock, which on MySQL would also cover the first row after each range.
            rows = as_rows(DeliveryId, connection.execute(old.limit(batch_size)))
            deleted = self._delete.execute(connection, sorted(rows, key=lambda row: row["id"]))
            # Another process may have deleted some. If a policy protects all, the caller must stop.
            return len(rows) if deleted else 0

        return self._write(purge)

    def _append(
        self, connection: sa.Connection, group: Group, events: Sequence[ReceivedEvent]
    ) -> Mapping[str, Collection[str]]:
        # An event without a subscription is acknowledged and dropped.
        group = self._subscriptions.restore(connection, group, self._declared.values())
        return self._appender.append(connection, group, events)

    def _refund_attempts(self, queues: Sequence[ClaimedQueue]) -> None:
        """Do not count failures during an outage: a handler may have used a session of its own."""
        for queue in queues:
            if (result := queue.result) is None or not result.counted:
                continue
            if self._outages.occurred_within(
                time.monotonic() - result.failed_at + _BACKOFF_SECONDS
            ):
                queue.result = attrs.evolve(
                    result,
                    status=DeliveryStatus.RETRYING,
                    counted=False,
                    retry_in=dt.timedelta(seconds=_BACKOFF_SECONDS / 2),
                )
                _logger.warning(
                    "event %s: subscriber %r failed during a database outage, so it is retried "
                    "without using that attempt",
                    queue.deliveries[queue.finished].message.message_id,
                    queue.subscriber,
                )

    def _deadline(self) -> float:
        return time.monotonic() + self._lease.total_seconds()

    def _read(self, work: Callable[[sa.Connection, Group], T]) -> T:
        return self._transactions.read(
            lambda connection: work(connection, self._subscriptions.read(connection))
        )

    def _write(self, work: Callable[[sa.Connection, Group], T]) -> T:
        """Run ``work``, and again if another process has just inserted one of its rows."""
        retries = 0
        while True:
            try:
                return self._transactions.write(
                    lambda connection: work(connection, self._subscriptions.read(connection))
                )
            except OutboxStoreError as error:
                retries += 1
                if retries > _MAX_DUPLICATE_RETRIES or not is_unique_violation(error.__cause__):
                    raise


def backlogs_of(
    connection: sa.Connection, tables: DurableTables, group: Group
) -> list[SubscriberBacklog]:
    """Return the backlog of each subscriber of a group. It reads no finished rows."""
    columns = tables.deliveries.c
    query = (
        sa.select(
            columns.status, columns.subscriber, sa.func.count(), sa.func.min(columns.status_at)
        )
        .where(columns.status.in_([*_PENDING, DeliveryStatus.FAILED.value]))
        .where(columns.consumer_group == group.name)
        .group_by(columns.status, columns.subscriber)
    )
    counts: dict[tuple[str, str], int] = {}
    oldest: dict[str, dt.datetime] = {}
    for status, name, count, since in connection.execute(query):
        counts[name, status] = count
        if status in _PENDING:
            oldest[name] = min(oldest.get(name, group.now), utc(since))
    return [
        SubscriberBacklog(
            group=group.name,
            name=name,
            pending=sum(counts.get((name, status), 0) for status in _PENDING),
            retrying=counts.get((name, DeliveryStatus.RETRYING), 0),
            failed=counts.get((name, DeliveryStatus.FAILED), 0),
            oldest_pending_age=max(
                group.now - oldest.get(name, group.now) - group.longest_delay(name), dt.timedelta()
            ),
            paused=group.is_paused(name) or group.probe_at(name) is not None,
        )
        for name in sorted({*group.subscribers, *(name for name, _ in counts)})
    ]
