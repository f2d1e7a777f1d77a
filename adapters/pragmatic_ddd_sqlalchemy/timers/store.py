"""Sets and cancels timers in the caller's transaction.

On MySQL, deleting a missing row locks a gap. Timers are therefore set before others are deleted:
two transactions that lock the same gap and then insert into it would deadlock.
"""

import contextlib
import datetime as dt
from collections.abc import Callable, Collection, Iterator, Sequence

import sqlalchemy as sa

from pragmatic_ddd.domain import Saga
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd.ports.outbox_message import OutboxMessage, OutboxMode
from pragmatic_ddd.ports.timers import TimerBacklog, TimerChange, TimerKind
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.connections.limits import check_character_set, check_packet_size
from pragmatic_ddd_sqlalchemy.connections.rollbacks import check_not_rolled_back
from pragmatic_ddd_sqlalchemy.durable.clock import Clock, database_clock
from pragmatic_ddd_sqlalchemy.durable.rows import TimerKey, TimerRow
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables, hashed_key
from pragmatic_ddd_sqlalchemy.errors import translated
from pragmatic_ddd_sqlalchemy.primitives.sql import Values, as_rows
from pragmatic_ddd_sqlalchemy.rows import message_of, row_of, utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql, time_text
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql
from pragmatic_ddd_sqlalchemy.store.cdc import check_record_size
from pragmatic_ddd_sqlalchemy.store.inserts import TableLocation
from pragmatic_ddd_sqlalchemy.store.latest_insert import LatestInsert
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.timers.cancellations import Cancellations, CancelledTimer
from pragmatic_ddd_sqlalchemy.timers.saga_instances import SagaRows
from pragmatic_ddd_sqlalchemy.timers.scheduled_jobs import (
    DEFAULT_SCHEMA,
    ScheduledJobs,
    TenantSchemas,
    owners_to_keep,
    tenant_column,
    tenant_of,
    with_distinct_keys,
)

OVERDUE_AFTER = dt.timedelta(minutes=1)

OnApplied = Callable[[sa.Connection, Sequence[TimerChange]], None]

MAX_RETRY_DELAY = dt.timedelta(minutes=1)

_BY_KEY = "FROM {table} WHERE owner_key = :owner_key AND name = :name"


class TimerRows:
    """The timers of one outbox. Thread-safe.

    Attributes:
        outbox: The name of the outbox table, which separates the services in a database.
        timeouts: For each saga of the application, the names of the events that it handles.
        saga_keys: For each of those sagas, returns the key of a message's instance.
        subscribed: For each event that cannot be a timeout, a subscriber that waits for it.
        clock: Maps the database time to the time in use.
        wake: Called after a commit with the time until its first timer is due.
    """

    def __init__(self, tables: DurableTables, store: SqlAlchemyOutboxStore) -> None:
        self.tables = tables
        self.store = store
        self.outbox = store.table.name
        self.sagas = SagaRows(tables.sagas)
        self.cancellations = Cancellations(tables)
        self._jobs = ScheduledJobs(self)
        self.timeouts: dict[str, Collection[str]] = {}
        self.saga_keys: dict[str, Callable[[OutboxMessage], str]] = {}
        self.subscribed: dict[str, str] = {}
        self.clock: Clock = database_clock
        self._on_applied: OnApplied = lambda *_: None
        self.wake: Callable[[dt.timedelta], None] = lambda _: None
        self._latest_insert: LatestInsert | None = None
        table = tables.timers
        sql = BatchSql(tables.timers)
        self._location = TableLocation(store.engine, table)
        self._clock = TableSql(
            table, lambda backend: f"SELECT {{now}}, {backend.timers.current_schema}"
        )
        self._now = TableSql(table, "{now}")
        names = table.c.keys()
        values = " ".join(column.name for column in table.c if not column.primary_key)
        self._set = sql.insert(" ".join(names), or_replace=values)
        self._add = sql.insert(" ".join(names), or_replace="kind")
        self._delete = sql.delete(row_by_row=True)
        self._delete_batch = sql.delete()
        self._delete_all = sql.delete(by="owner_key", row_by_row=True)
        self._lock = TableSql(table, f"SELECT * {_BY_KEY} {{for_update}}")

    @contextlib.contextmanager
    def scoped(self, *, outbox: str, clock: Clock, on_applied: OnApplied) -> Iterator[None]:
        """Give an existing application the timers of a test, in all threads.

        Args:
            outbox: The name under which they are stored.
            clock: Their clock.
            on_applied: Called with each transaction's changes, once they are written.
        """
        previous = self.outbox, self.clock, self._on_applied
        self.outbox = outbox
        self.clock = clock
        self._on_applied = on_applied
        try:
            yield
        finally:
            self.outbox, self.clock, self._on_applied = previous

    def key_of(self, owner: tuple[str, str]) -> str:
        """Return the ``owner_key`` for an aggregate's type and id."""
        return hashed_key(self.outbox, *owner)

    def database_time(self, connection: sa.Connection) -> dt.datetime:
        """Return the time, after checking that the connection uses the table that is polled."""
        now, _ = self._time_and_schema(connection)
        return now

    def tenant_schema(self, connection: sa.Connection, declared: str | None) -> str | None:
        """Return the tenant's schema that a connection selects in place of a declared one."""
        _, schema = self._time_and_schema(connection)
        return tenant_of(connection, self.store.engine, schema).get(declared or DEFAULT_SCHEMA)

    def time_column(self, connection: sa.Connection) -> sa.ColumnElement[dt.datetime | str]:
        """Return the database time as a column of a query. Pass its value through ``clock``."""
        return sa.literal_column(self._now.on(connection).text).label("database_time")

    def apply(
        self,
        connection: sa.Connection,
        changes: Sequence[TimerChange],
        saga_classes: Collection[type[Saga]] = (),
    ) -> dt.timedelta | None:
        """Apply changes in order. Return the time until the first new timer is due, if any.

        With its class, a saga that has a row but no record is also recorded as completed.
        """
        latest: dict[tuple[str, str], dict[str | None, TimerChange]] = {}
        for change in with_distinct_keys(changes):
            self._check_handled(change)
            if change.name is None:
                latest.pop(change.owner, None)
            latest.setdefault(change.owner, {})[change.name] = change
        with translated(connection, self.tables.timers):
            check_not_rolled_back(connection)
            check_character_set(connection)
            transactions_of(connection.dialect).take_write_lock(connection, self.tables.timers)
            effective = [change for by_name in latest.values() for change in by_name.values()]
            with transactions_of(connection.dialect).without_snapshot_conflicts(connection):
                now, schema = self._time_and_schema(connection)
                tenant = tenant_of(connection, self.store.engine, schema)
                keep = owners_to_keep(changes)
                self._complete_sagas(connection, effective, saga_classes, now)
                due_in = self._write(connection, effective, now, keep=keep, tenant=tenant)
        self._on_applied(connection, changes)
        return due_in

    def put(
        self, connection: sa.Connection, rows: Sequence[Values], *, replace: bool = True
    ) -> None:
        """Insert rows, and replace or keep existing ones. Columns that they omit become NULL."""
        empty = dict.fromkeys(self.tables.timers.c.keys()) | {"outbox": self.outbox}
        statement = self._set if replace else self._add
        statement.execute(connection, [{**empty, **row} for row in rows])

    def lock(self, connection: sa.Connection, owner_key: str, name: str) -> TimerRow | None:
        """Lock and return the latest version of a timer, at any isolation level."""
        key = TimerKey(owner_key=owner_key, name=name)
        rows = as_rows(TimerRow, self._lock.on(connection).execute(connection, key))
        return rows[0] if rows else None

    def delete(self, connection: sa.Connection, rows: Sequence[TimerKey]) -> None:
        """Delete timers by ``owner_key`` and ``name``."""
        self._delete.execute(connection, [primary_key_of(row) for row in rows])

    def delete_existing(self, connection: sa.Connection, owner_key: str) -> None:
        """Delete an owner's timers. It reads them first, so that MySQL locks no gap."""
        columns = self.tables.timers.c
        query = sa.select(columns.owner_key, columns.name).where(columns.owner_key == owner_key)
        self.delete(connection, as_rows(TimerKey, connection.execute(query)))

    def delete_batch(self, connection: sa.Connection, rows: Sequence[TimerKey]) -> None:
        """Like ``delete``, but for many timers, in one of the library's own transactions."""
        self._delete_batch.execute(connection, [primary_key_of(row) for row in rows])

    def record_cancellation(self, connection: sa.Connection, ids: Sequence[str], note: str) -> None:
        """Keep a copy of locked timers that an operator is about to delete."""
        now = self.database_time(connection)
        self.cancellations.record(connection, self.outbox, ids, note, now)

    def backlog(self, connection: sa.Connection) -> TimerBacklog:
        """Count the overdue timers. It reads none that are due in more than a minute."""
        now = self.database_time(connection)
        columns = self.tables.timers.c
        query = sa.select(sa.func.count(), sa.func.min(columns.due_at)).where(
            columns.kind.in_([kind.value for kind in TimerKind]),
            columns.fire_at <= now + MAX_RETRY_DELAY,
            columns.outbox == self.outbox,
            columns.due_at <= now,
        )
        count, oldest = connection.execute(query).one()
        return TimerBacklog(overdue=count, oldest_overdue_age=now - utc(oldest or now))

    def _time_and_schema(self, connection: sa.Connection) -> tuple[dt.datetime, str | None]:
        self._location.check_translation(connection)
        now, schema = self._clock.on(connection).execute(connection).one()
        self._location.check_default_schema(connection, schema)
        return self.clock(utc(now)), schema

    def _complete_sagas(
        self,
        connection: sa.Connection,
        changes: Sequence[TimerChange],
        saga_classes: Collection[type[Saga]],
        now: dt.datetime,
    ) -> None:
        classes = {saga.aggregate_name: saga for saga in saga_classes}
        completed = [
            change.owner
            for change in changes
            if change.name is None and change.kind is TimerKind.TIMEOUT
        ]
        for name, key in sorted(completed):
            is_recorded = self.sagas.complete(connection, self.key_of((name, key)), now)
            if not is_recorded and name in classes:
                self.sagas.add_completed(connection, self.outbox, classes[name], [key], now)

    def _write(
        self,
        connection: sa.Connection,
        changes: Sequence[TimerChange],
        now: dt.datetime,
        *,
        keep: Collection[tuple[str, str]],
        tenant: TenantSchemas,
    ) -> dt.timedelta | None:
        rows: list[Values] = []
        keyless_rows: list[Values] = []
        due_times: list[dt.datetime] = []
        cancelled: list[TimerKey] = []
        cleared_owners: list[str] = []
        for change in sorted(changes, key=lambda change: (change.owner, change.name or "")):
            owner_key = self.key_of(change.owner)
            if change.message is not None:
                # A time in the past would be reported as overdue.
                due = max(now, due_time(change.due, now))
                due_times.append(due)
                self._latest_insert = LatestInsert(change.message.message_id)
                target = keyless_rows if change.owner in keep else rows
                target.append(
                    {
                        **self._checked_row(connection, change.message, change.kind),
                        "owner_key": owner_key,
                        "name": change.name,
                        "due_at": time_text(connection, due),
                        "fire_at": time_text(connection, due),
                        "created_at": time_text(connection, now),
                        "tenant_schemas": tenant_column(change, tenant),
                    }
                )
            elif change.name is not None:
                cancelled.append(TimerKey(owner_key=owner_key, name=change.name))
            else:
                cleared_owners.append(owner_key)
        recreated = {row["owner_key"] for row in rows}
        self._clear(connection, [key for key in cleared_owners if key in recreated])
        if any(row["tenant_schemas"] for row in rows):
            # Inserting before reading also detects another tenant's concurrent transaction.
            self.put(connection, rows, replace=False)
            self._jobs.check_tenant(connection, rows, tenant)
        self.put(connection, rows)
        self._jobs.add_without_replacing(connection, keyless_rows)
        if tenant:
            self._jobs.check_tenant(connection, cancelled, tenant)
        self.delete(connection, cancelled)
        self._clear(connection, [key for key in cleared_owners if key not in recreated])
        return min(due_times) - now if due_times else None

    def _clear(self, connection: sa.Connection, owner_keys: Sequence[str]) -> None:
        self._delete_all.execute(connection, [{"owner_key": key} for key in owner_keys])

    def _checked_row(
        self, connection: sa.Connection, message: OutboxMessage, kind: TimerKind
    ) -> Values:
        """Reject now what the outbox would reject when the timer fires."""
        row = row_of(message)
        check_packet_size(connection, [row])
        if kind is TimerKind.EVENT and self.store.mode is not OutboxMode.RELAY:
            check_record_size(row, self.store.largest_record_bytes)
        return row | {"kind": kind.value}

    def _check_handled(self, change: TimerChange) -> None:
        if change.kind is not TimerKind.TIMEOUT or change.message is None:
            return
        saga = change.owner[0]
        event_type = change.message.event_type
        if saga not in self.timeouts:
            raise UnitOfWorkError(f"saga {saga} sets a timer: add it with router.saga(...)")
        if event_type not in self.timeouts[saga]:
            raise UnitOfWorkError(
                f"saga {saga} schedules {event_type}, but does not handle it, and timeouts are not "
                "published: add a @handles method, which can collect an event for others"
            )
        if subscriber := self.subscribed.get(event_type):
            raise UnitOfWorkError(
                f"saga {saga} schedules {event_type}, but subscriber {subscriber!r} would not "
                "receive it, because timeouts are not published: schedule an event that only the "
                "saga handles, and collect another for the subscriber in the timeout's method"
            )


def due_time(due: dt.datetime | dt.timedelta, now: dt.datetime) -> dt.datetime:
    """Return a due time or the end of a delay, in UTC."""
    return now + due if isinstance(due, dt.timedelta) else utc(due)


def primary_key_of(row: TimerKey) -> TimerKey:
    """Return a timer's primary key."""
    return {"owner_key": row["owner_key"], "name": row["name"]}


def message_in(row: TimerRow | CancelledTimer) -> OutboxMessage:
    """Return a timer's message, or raise ``ValueError`` if its row is unreadable."""
    identity = row["message_id"], row["aggregate_type"], row["aggregate_id"], None, 0
    return message_of(
        [*identity, row["event_type"], row["event_version"], row["payload"], row["headers"]]
    )
