"""Finds the rows of waiting jobs.

A job moves from a timer to the outbox to its deliveries, and the row of the next stage is committed
no later than the previous one ends. Reading the stages in that order therefore misses no job.
"""

import datetime as dt
from collections.abc import Iterator, Sequence
from typing import Any, TypedDict

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE, TimerKind
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED, by_status
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryReference, StoredTime, TimerKey
from pragmatic_ddd_sqlalchemy.durable.tables import (
    MESSAGE_INDEX,
    TIMER_MESSAGE_INDEX,
    DurableTables,
)
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.jobs.names import DeclaredNames
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows, column_names
from pragmatic_ddd_sqlalchemy.rows import distinct_keys, utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql

UNSENT = (OutboxStatus.PENDING, OutboxStatus.PROCESSING, OutboxStatus.FAILED)


class _Stage(TypedDict):
    message_id: str
    event_type: str
    aggregate_type: str
    aggregate_id: str
    created_at: StoredTime


class TimerStage(_Stage, TimerKey):
    """A job's timer."""

    kind: str
    outbox: str


class OutboxStage(_Stage):
    """A job's outbox row."""

    id: int
    aggregate_version: int | None
    status: str
    receipt: str | None
    sent_at: StoredTime | None


class DeliveryStage(_Stage, DeliveryReference):
    """A job's delivery for one subscriber."""

    aggregate_version: int | None
    consumer_group: str
    subscriber: str
    status: str


@attrs.define
class JobRows:
    """The rows under one message id. They may belong to a domain event."""

    timer: TimerStage | None = None
    outbox_row: OutboxStage | None = None
    deliveries: list[DeliveryStage] = attrs.Factory(list)

    @property
    def first(self) -> _Stage:
        """The row of the earliest stage."""
        return self.timer or self.outbox_row or self.deliveries[0]

    @property
    def stored_at(self) -> dt.datetime:
        """When the row of the earliest stage was stored."""
        return utc(self.first["created_at"])

    @property
    def position(self) -> tuple[int, int]:
        """Orders the jobs of one key, oldest first. The oldest outbox rows may be purged."""
        if self.timer is not None:
            return 2, 0
        if self.outbox_row is not None:
            return 1, self.outbox_row["id"]
        return 0, min(row["id"] for row in self.deliveries)

    def is_job(self, declared: DeclaredNames) -> bool:
        """Return whether the rows are those of a job, or of a tick of a cron job."""
        rows = [self.outbox_row, *self.deliveries]
        if any(row is not None and row["aggregate_version"] is not None for row in rows):
            return False
        if self.timer is not None and self.timer["kind"] != TimerKind.EVENT:
            return False
        first = self.first
        return declared.is_job(first["event_type"], first["aggregate_type"], first["aggregate_id"])


class JobRowReader:
    """Reads the rows of one outbox's jobs, without locking them."""

    def __init__(self, outbox: sa.Table, tables: DurableTables, timers_outbox: str) -> None:
        self._outbox = outbox
        self._tables = tables
        self._timers_outbox = timers_outbox
        self._timers = BatchSql(tables.timers).select(
            TimerStage, by="message_id", index=TIMER_MESSAGE_INDEX
        )
        self._deliveries = BatchSql(tables.deliveries).select(
            DeliveryStage, by="message_id", index=MESSAGE_INDEX
        )

    def locate(self, message_ids: Sequence[str], connection: sa.Connection) -> dict[str, JobRows]:
        """Return the rows under each of a batch of ids, unless it has none."""
        ids = distinct_keys(message_ids)
        keys = [{"message_id": message_id} for message_id in ids]
        found: dict[str, JobRows] = {}
        for timer in self._timers.fetch(connection, keys):
            if timer["outbox"] == self._timers_outbox:
                found[timer["message_id"]] = JobRows(timer=timer)
        columns = self._outbox.c
        query = sa.select(*columns[column_names(OutboxStage)]).where(columns.message_id.in_(ids))
        for row in as_rows(OutboxStage, connection.execute(query)):
            job = found.setdefault(row["message_id"], JobRows())
            job.timer = None  # it has fired since it was read
            job.outbox_row = row
        for delivery in self._deliveries.fetch(connection, keys):
            found.setdefault(delivery["message_id"], JobRows()).deliveries.append(delivery)
        return found

    def matching_ids(
        self,
        where: MessageFilter,
        group: str | None,
        subscriber: str | None,
        connection: sa.Connection,
    ) -> list[str]:
        """Return the ids of the waiting messages that may match, starting with the last stage."""
        timers = self._tables.timers
        deliveries = self._tables.deliveries
        dialect = connection.dialect
        scheduled = sa.select(timers.c.message_id).where(
            timers.c.outbox == self._timers_outbox,
            (timers.c.kind + "").in_([TimerKind.EVENT.value, TimerKind.RECURRING.value]),
            *FilterSql(timers, dialect).conditions(where),
        )
        unsent = FilterSql(self._outbox, dialect).select(
            attrs.evolve(where, statuses=UNSENT), self._outbox.c.message_id
        )
        # A delivery is stored later than its job, so the caller compares the times.
        any_time = attrs.evolve(where, since=None, until=None)
        stored = by_status(deliveries, UNFINISHED, deliveries.c.message_id).where(
            *FilterSql(deliveries, dialect).conditions(any_time),
            *self._in_scope(group, subscriber),
        )
        queries = [
            scheduled.order_by(timers.c.due_at),
            unsent.order_by(self._outbox.c.id + 0),
            self._unconfirmed(where, connection),
            stored.order_by(deliveries.c.id + 0),
        ]
        stages = [connection.scalars(query).all() for query in queries]
        return list(dict.fromkeys(message_id for ids in reversed(stages) for message_id in ids))

    def _unconfirmed(self, where: MessageFilter, connection: sa.Connection) -> sa.Select[Any]:
        """Return a query for the jobs that wait for the confirmation of change data capture."""
        outbox = self._outbox.c
        unconfirmed = attrs.evolve(where, only_unconfirmed=True)
        query = FilterSql(self._outbox, connection.dialect).select(unconfirmed, outbox.message_id)
        return query.where(outbox.aggregate_type.in_([outbox.event_type, TICK_AGGREGATE_TYPE]))

    def _in_scope(
        self, group: str | None, subscriber: str | None
    ) -> Iterator[sa.ColumnElement[bool]]:
        columns = self._tables.deliveries.c
        if group is not None:
            yield columns.consumer_group == group
        if subscriber is not None:
            yield columns.subscriber == subscriber
