"""The saga instances table: the lock of each instance, and the operator's list.

The record of a completed instance is never purged, because its row alone would count as running.
"""

import datetime as dt
from collections.abc import Collection, Iterator, Sequence
from typing import TypedDict, cast

import sqlalchemy as sa
from sqlalchemy.orm import class_mapper

from pragmatic_ddd.domain import Saga
from pragmatic_ddd.ports.timers import SagaBacklog, SagaStatus
from pragmatic_ddd_sqlalchemy.durable.rows import SagaRow, StoredTime
from pragmatic_ddd_sqlalchemy.durable.tables import hashed_key
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql, time_text
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql

_READ = "SELECT * FROM {table} WHERE owner_key = :owner_key {for_update}"


class _PurgeCandidate(TypedDict):
    owner_key: str
    status: str
    updated_at: StoredTime


class SagaRows:
    """Reads and changes instances in the caller's transaction."""

    def __init__(self, table: sa.Table) -> None:
        self._table = table
        sql = BatchSql(table)
        self._upsert = sql.insert(" ".join(table.c.keys()), or_add_to="handled")
        self._read = TableSql(table, _READ)
        self._find = sql.select(SagaRow, by="owner_key")
        self._try_lock = sql.select(_PurgeCandidate, by="owner_key", skip_locked=True)
        self._delete = sql.delete(row_by_row=True)
        self._delete_batch = sql.delete()
        self._update = sa.update(table).where(table.c.owner_key == sa.bindparam("key"))

    def lock(
        self, connection: sa.Connection, outbox: str, saga: type[Saga], key: str, now: dt.datetime
    ) -> SagaRow:
        """Lock an instance, and create it as WAITING if it is missing.

        It is an upsert, because locking a missing row and then inserting it deadlocks on MySQL.
        """
        row = _new_row(outbox, saga, key, SagaStatus.WAITING, time_text(connection, now))
        self._upsert.execute(connection, [row])
        return as_rows(SagaRow, self._read.on(connection).execute(connection, row))[0]

    def add_completed(
        self,
        connection: sa.Connection,
        outbox: str,
        saga: type[Saga],
        keys: Sequence[str],
        now: dt.datetime,
    ) -> None:
        """Create instances as COMPLETED, and leave those that exist unchanged."""
        created_at = time_text(connection, now)
        rows = [_new_row(outbox, saga, key, SagaStatus.COMPLETED, created_at) for key in keys]
        self._upsert.execute(connection, rows)

    def update(self, connection: sa.Connection, owner_key: str, **values: object) -> None:
        """Set columns of an instance."""
        connection.execute(self._update, {"key": owner_key, **values})

    def complete(self, connection: sa.Connection, owner_key: str, now: dt.datetime) -> bool:
        """Mark an instance as COMPLETED. Return whether there was an unfinished one."""
        status = SagaStatus.COMPLETED.value
        unfinished = self._update.where(self._table.c.status != status)
        values = {"status": status, "status_at": now, "updated_at": now, "early": 0}
        return bool(connection.execute(unfinished, {"key": owner_key, **values}).rowcount)

    def delete(self, connection: sa.Connection, owner_keys: Collection[str]) -> None:
        """Delete instances."""
        self._delete.execute(connection, [{"owner_key": key} for key in owner_keys])

    def names(self, connection: sa.Connection, outbox: str) -> Iterator[str]:
        """Yield the names of an outbox's sagas."""
        columns = self._table.c
        return distinct_values(connection, columns.saga_type, columns.outbox == outbox)

    def started_names(
        self, connection: sa.Connection, outbox: str, saga: type[Saga], keys: Sequence[str]
    ) -> dict[str, str]:
        """Return the name under which each key has started, with this saga's table."""
        owner_keys = [
            hashed_key(outbox, name, key) for name in self.names(connection, outbox) for key in keys
        ]
        # A completed one counts, because its restart may be waiting under that name.
        return {
            row["saga_key"]: row["saga_type"]
            for row in self._with_table_of(connection, saga, owner_keys)
            if row["status"] != SagaStatus.WAITING
        }

    def statuses_in_all_outboxes(
        self, connection: sa.Connection, saga: type[Saga], key: str
    ) -> set[str]:
        """Return the statuses of an instance, including those before its outbox was renamed."""
        outboxes = distinct_values(connection, self._table.c.outbox)
        owner_keys = [hashed_key(outbox, saga.aggregate_name, key) for outbox in outboxes]
        return {row["status"] for row in self._with_table_of(connection, saga, owner_keys)}

    def backlogs(
        self, connection: sa.Connection, outbox: str, names: Collection[str], now: dt.datetime
    ) -> list[SagaBacklog]:
        """Count the unfinished instances of each saga."""
        columns = self._table.c
        keys = columns.saga_type, columns.status
        query = sa.select(*keys, sa.func.count(), sa.func.min(columns.status_at)).where(
            columns.outbox == outbox,
            columns.saga_type.in_(names),
            columns.status.in_([SagaStatus.RUNNING.value, SagaStatus.WAITING.value]),
        )
        found = {(name, status): (0, now) for name in names for status in SagaStatus}
        for name, status, count, since in connection.execute(query.group_by(*keys)):
            found[name, status] = count, utc(since)
        return [
            SagaBacklog(
                name=name,
                running=found[name, SagaStatus.RUNNING][0],
                waiting=found[name, SagaStatus.WAITING][0],
                oldest_running_age=now - min(now, found[name, SagaStatus.RUNNING][1]),
            )
            for name in sorted(names)
        ]

    def purge(
        self,
        connection: sa.Connection,
        outbox: str,
        names: Collection[str],
        *,
        timers: sa.Table,
        before: dt.datetime,
        limit: int,
    ) -> int:
        """Delete old instances that have never started, and for which no event waits any longer."""
        columns = self._table.c
        query = sa.select(columns.owner_key).where(
            columns.outbox == outbox,
            columns.saga_type.in_(names),
            columns.status == SagaStatus.WAITING.value,
            columns.status_at <= before,
            columns.updated_at <= before,
            ~sa.exists().where(timers.c.owner_key == columns.owner_key),
        )
        candidates = [{"owner_key": key} for key in connection.scalars(query.limit(limit))]
        locked = self._try_lock.fetch(connection, candidates)
        keys = [row["owner_key"] for row in locked if utc(row["updated_at"]) <= before]
        return self._delete_batch.execute(connection, [{"owner_key": key} for key in keys])

    def _with_table_of(
        self, connection: sa.Connection, saga: type[Saga], owner_keys: Sequence[str]
    ) -> list[SagaRow]:
        table = state_table_of(saga)
        rows = self._find.fetch(connection, [{"owner_key": key} for key in owner_keys])
        return [
            row
            for row in rows
            if (row["state_schema"], row["state_table"]) == (table.schema, table.description)
        ]


def state_table_of(saga: type[Saga]) -> sa.Table:
    """Return the application's table that has a row for each instance."""
    return cast("sa.Table", class_mapper(saga).base_mapper.local_table)


def _new_row(
    outbox: str, saga: type[Saga], key: str, status: SagaStatus, created_at: str
) -> SagaRow:
    table = state_table_of(saga)
    return SagaRow(
        owner_key=hashed_key(outbox, saga.aggregate_name, key),
        outbox=outbox,
        saga_type=saga.aggregate_name,
        saga_key=key,
        state_schema=table.schema,
        state_table=table.description,
        status=status.value,
        correlation_id=None,
        handled=0,
        ignored=0,
        early=0,
        created_at=created_at,
        updated_at=created_at,
        status_at=created_at,
    )


def distinct_values(
    connection: sa.Connection, column: sa.Column[str], *conditions: sa.ColumnElement[bool]
) -> Iterator[str]:
    """Step through the index, because ``DISTINCT`` would read every instance."""
    query = sa.select(sa.func.min(column)).where(*conditions)
    value = connection.scalar(query)
    while value is not None:
        yield value
        value = connection.scalar(query.where(column > value))
