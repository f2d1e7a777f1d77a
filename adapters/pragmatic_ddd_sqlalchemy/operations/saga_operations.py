"""The operator's view of saga instances."""

import datetime as dt
import functools
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, TypedDict

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.inputs.arguments import (
    check_count,
    check_type,
    checked_ids,
    safe_repr,
)
from pragmatic_ddd.ports.timers import SagaBacklog, SagaStatus
from pragmatic_ddd_sqlalchemy.deliveries.selection import BLOCKING, by_status
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryId, SagaRow, StoredTime
from pragmatic_ddd_sqlalchemy.operations.cursors import Position, cursor_of, is_after, position_of
from pragmatic_ddd_sqlalchemy.operations.saga_queue import QueuedSagaEvent, SagaQueue
from pragmatic_ddd_sqlalchemy.operations.saga_state import read_state
from pragmatic_ddd_sqlalchemy.operations.subscriber_operations import SubscriberOperations
from pragmatic_ddd_sqlalchemy.operations.timer_operations import (
    TimerEntry,
    TimerFilter,
    TimerOperations,
    cancelled_entry_of,
)
from pragmatic_ddd_sqlalchemy.primitives.sql import as_dicts, as_rows
from pragmatic_ddd_sqlalchemy.rows import distinct_keys, utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.timers.cancellations import CancelledSummary
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

_UNFINISHED = (SagaStatus.RUNNING, SagaStatus.WAITING)
_MAX_DETAILS = 1000


class _FailingKey(TypedDict):
    """The failed deliveries of one instance: the oldest one's time, and the newest one's id."""

    subscriber: str
    saga_key: str
    since: StoredTime
    id: int


class _DeliveryError(DeliveryId):
    last_error: str | None


@attrs.frozen(kw_only=True)
class SagaSummary(SagaBacklog):
    """The backlog of one saga. ``failing`` counts the keys with a retry or a dead letter."""

    failing: int = 0


@attrs.frozen(kw_only=True)
class SagaEntry:
    """A saga instance. A key whose starting event fails counts as WAITING.

    Attributes:
        age: The time since ``status_at``, when it entered its status.
        correlation_id: That of its starting event.
        handled: The number of events that it has applied.
        ignored: The number of those that it has not.
        last_error: The error of its newest delivery that is RETRYING or FAILED.
    """

    saga_type: str
    key: str
    status: SagaStatus
    age: dt.timedelta
    correlation_id: str | None
    handled: int
    ignored: int
    created_at: dt.datetime
    updated_at: dt.datetime
    status_at: dt.datetime
    last_error: str | None


@attrs.frozen(kw_only=True)
class SagaPage:
    """One page of a search. ``next_after`` continues it, and is ``None`` on the last page."""

    entries: tuple[SagaEntry, ...]
    next_after: str | None


@attrs.frozen(kw_only=True)
class SagaFailure:
    """A RETRYING or FAILED delivery, whose subscriber has the saga's name."""

    group: str
    message_id: str
    event_type: str
    status: str
    attempts: int
    last_error: str | None


@attrs.frozen(kw_only=True)
class SagaDetail:
    """An instance, with up to 1,000 timers and failures each.

    Attributes:
        state: The columns of its row as JSON values, or ``None`` if they cannot be read.
        state_problem: The reason for that.
        failures: The newest first.
        handles: The names of the events that the saga subscribes to, including its timeouts.
        is_paused: Whether an operator or an error has paused the saga's subscriber.
        queued: The events that wait for the instance, oldest first. Without an application, these
            are the saga's pending events that contain the key. Beyond the saga's oldest 500, an
            event is also found only if it contains the key.
        cancelled_timers: Those that an operator has cancelled within ``durable.retention``.
    """

    entry: SagaEntry
    state: Mapping[str, object] | None
    state_problem: str | None
    timers: tuple[TimerEntry, ...]
    failures: tuple[SagaFailure, ...]
    handles: tuple[str, ...] = ()
    is_paused: bool = False
    queued: tuple[QueuedSagaEvent, ...] = ()
    cancelled_timers: tuple[TimerEntry, ...] = ()


class SagaOperations:
    """Inspects the saga instances of one outbox. It is created and used like ``TimerOperations``.

    Failures are those in the group of ``subscribers``, or in any group if it has none.
    """

    def __init__(self, subscribers: SubscriberOperations, rows: TimerRows | None = None) -> None:
        self._timers = TimerOperations(subscribers, rows)
        self._rows = rows or TimerRows(subscribers.tables, subscribers.store)
        self._table = subscribers.tables.sagas
        self._deliveries = subscribers.tables.deliveries
        self._group = subscribers.group
        self._subscribers = subscribers

    @property
    def _transactions(self) -> StoreTransactions:
        return self._subscribers._transactions  # noqa: SLF001  # a tester can replace them

    def summary(self) -> list[SagaSummary]:
        """Return the backlog of each saga. Its cost does not grow with completed instances."""

        def read(connection: sa.Connection) -> list[SagaSummary]:
            rows = self._rows
            failing = self._failing(connection).values()
            counts = Counter(failure["subscriber"] for failure in failing)
            names = {*self._names(connection), *counts, *rows.timeouts}
            found = rows.sagas.backlogs(
                connection, rows.outbox, names, rows.database_time(connection)
            )
            return [
                SagaSummary(**attrs.asdict(backlog), failing=counts[backlog.name])
                for backlog in found
            ]

        return self._read(read) or []

    def search(
        self,
        saga_type: str | None = None,
        *,
        statuses: Collection[SagaStatus] = (),
        older_than: dt.timedelta | None = None,
        failing: bool = False,
        limit: int = 50,
        after: str | None = None,
    ) -> SagaPage:
        """Return up to ``limit`` instances, oldest first.

        Args:
            saga_type: The saga's name. By default, all sagas.
            statuses: By default RUNNING and WAITING, or with ``failing`` any.
            older_than: The minimum time in the current status.
            failing: Only those with a retry or a dead letter.
            limit: The size of the page.
            after: The ``next_after`` of the previous page.
        """
        check_count("limit", limit)
        if saga_type is not None:
            check_type("saga_type", saga_type, str)
        if older_than is not None:
            check_type("older_than", older_than, dt.timedelta)
            if older_than < dt.timedelta():
                raise ValueError(f"older_than must not be negative, got {safe_repr(older_than)}")
        chosen = {SagaStatus(status) for status in checked_ids("statuses", statuses)}
        chosen = chosen or set(SagaStatus if failing else _UNFINISHED)
        position = position_of(after)
        order = (self._table.c.status_at, self._table.c.owner_key)
        query = sa.select(self._table).where(is_after(*order, position)).order_by(*order)

        def read(connection: sa.Connection) -> SagaPage:
            now = self._rows.database_time(connection)
            failures = self._failing(connection)
            found = self._instances(connection, failures, failures)
            names = self._names(connection) if saga_type is None else distinct_keys([saga_type])
            for name in () if failing else names:
                for status in chosen:  # the index is ordered within each
                    of_saga = query.filter_by(outbox=self._rows.outbox, saga_type=name)
                    first = connection.execute(
                        of_saga.filter_by(status=status.value).limit(limit + 1)
                    )
                    found |= {row["owner_key"]: row for row in as_rows(SagaRow, first)}
            rows = [
                row
                for row in sorted(found.values(), key=_position)
                if saga_type in (None, row["saga_type"]) and row["status"] in chosen
                if _position(row) > position and _age(row, now) >= (older_than or dt.timedelta())
            ]
            return SagaPage(
                entries=tuple(self._entries(connection, rows[:limit], failures, now)),
                next_after=cursor_of(_position(rows[limit - 1])) if len(rows) > limit else None,
            )

        return self._read(read) or SagaPage(entries=(), next_after=None)

    def find(self, saga_type: str, key: str) -> SagaDetail | None:
        """Return an instance with its current state, or ``None`` if it is unknown."""
        check_type("saga_type", saga_type, str)
        check_type("key", key, str)
        if not all(text and distinct_keys([text]) for text in (saga_type, key)):
            return None
        if (found := self._read(functools.partial(self._find, saga_type, key))) is None:
            return None
        row, entry, failures = found
        state: dict[str, object] | str = "it has not started"
        if entry.status is not SagaStatus.WAITING:
            state = self._transactions.read(functools.partial(read_state, row))
        owned = TimerFilter(aggregate_type=saga_type, aggregate_id=key)
        subscriptions = self._transactions.read(functools.partial(self._subscriptions, saga_type))
        queue = SagaQueue(
            deliveries=self._deliveries,
            groups=sorted({row.consumer_group for row in subscriptions}),
            name=saga_type,
            key=key,
            key_of=self._rows.saga_keys.get(saga_type),
        )
        return SagaDetail(
            entry=entry,
            state=None if isinstance(state, str) else state,
            state_problem=state if isinstance(state, str) else None,
            timers=self._timers.search(owned, limit=_MAX_DETAILS).entries,
            failures=tuple(failures),
            handles=tuple(sorted({row.event_type for row in subscriptions})),
            is_paused=any(row.is_paused or row.probe_at for row in subscriptions),
            queued=queue.events_among(self._transactions.read(queue.candidates)),
            cancelled_timers=self._transactions.read(
                functools.partial(self._cancelled_timers, saga_type, key)
            ),
        )

    def _subscriptions(self, name: str, connection: sa.Connection) -> Sequence[sa.Row[Any]]:
        columns = self._subscribers.tables.subscriptions.c
        query = sa.select(*columns["consumer_group", "event_type", "is_paused", "probe_at"])
        rows = connection.execute(query.where(columns.subscriber == name))
        return [row for row in rows if self._group in (None, row.consumer_group)]

    def _cancelled_timers(
        self, name: str, key: str, connection: sa.Connection
    ) -> tuple[TimerEntry, ...]:
        records = self._rows.cancellations
        is_own = (records.table.c.aggregate_type == name) & (records.table.c.aggregate_id == key)
        rows = records.read(connection, self._rows.outbox, CancelledSummary, is_own)
        return tuple(map(cancelled_entry_of, sorted(rows, key=lambda row: row["due_at"])))

    def _find(
        self, name: str, key: str, connection: sa.Connection
    ) -> tuple[SagaRow, SagaEntry, list[SagaFailure]] | None:
        columns = self._deliveries.c
        own = {"subscriber": name, "saga_key": key}
        failures = self._failing(connection, **own)
        for row in self._instances(connection, [self._rows.key_of((name, key))], failures).values():
            (entry,) = self._entries(
                connection, [row], failures, self._rows.database_time(connection)
            )
            copied = columns["message_id", "event_type", "status", "attempts", "last_error"]
            query = self._select_failures(*copied, columns.consumer_group.label("group"))
            query = query.filter_by(**own).order_by((columns.id + 0).desc()).limit(_MAX_DETAILS)
            found = as_dicts(connection.execute(query))
            return row, entry, [SagaFailure(**fields) for fields in found]
        return None

    def _names(self, connection: sa.Connection) -> Iterator[str]:
        """Step through the index, because DISTINCT would read every instance."""
        column = self._table.c.saga_type
        name = ""
        query = sa.select(column).filter_by(outbox=self._rows.outbox).order_by(column).limit(1)
        while name := connection.scalar(query.where(column > name)) or "":
            yield name

    def _select_failures(self, *columns: sa.ColumnElement[Any]) -> sa.Select[Any]:
        table = self._deliveries
        query = by_status(table, BLOCKING, *columns).where(table.c.saga_key.is_not(None))
        return query.where(table.c.consumer_group == self._group) if self._group else query

    def _failing(self, connection: sa.Connection, **only: str) -> dict[str, _FailingKey]:
        """Return the keys that have a retry or a dead letter, by ``owner_key``."""
        columns = self._deliveries.c
        keys = columns.subscriber, columns.saga_key
        totals = sa.func.min(columns.created_at).label("since"), sa.func.max(columns.id).label("id")
        query = self._select_failures(*keys, *totals).filter_by(**only).group_by(*keys)
        return {
            self._rows.key_of((row["subscriber"], row["saga_key"])): row
            for row in as_rows(_FailingKey, connection.execute(query))
        }

    def _instances(
        self, connection: sa.Connection, keys: Collection[str], failures: Mapping[str, _FailingKey]
    ) -> dict[str, SagaRow]:
        select = BatchSql(self._table).select(SagaRow, by="owner_key")
        rows = select.fetch(connection, [{"owner_key": key} for key in keys])
        unstarted = {key: self._unstarted(key, failure) for key, failure in failures.items()}
        return unstarted | {row["owner_key"]: row for row in rows}

    def _unstarted(self, owner_key: str, failure: _FailingKey) -> SagaRow:
        """Return a stand-in for an instance, because a failed start leaves no row."""
        return SagaRow(
            owner_key=owner_key,
            outbox=self._rows.outbox,
            saga_type=failure["subscriber"],
            saga_key=failure["saga_key"],
            state_table="",
            state_schema=None,
            status=SagaStatus.WAITING,
            correlation_id=None,
            handled=0,
            ignored=0,
            early=0,
            created_at=failure["since"],
            updated_at=failure["since"],
            status_at=failure["since"],
        )

    def _entries(
        self,
        connection: sa.Connection,
        rows: list[SagaRow],
        failures: Mapping[str, _FailingKey],
        now: dt.datetime,
    ) -> Iterator[SagaEntry]:
        owners = {
            failures[row["owner_key"]]["id"]: row["owner_key"]
            for row in rows
            if row["owner_key"] in failures
        }
        select = BatchSql(self._deliveries).select(_DeliveryError, by="id")
        found = select.fetch(connection, [DeliveryId(id=row_id) for row_id in owners])
        errors = {owners[delivery["id"]]: delivery["last_error"] for delivery in found}
        for row in rows:
            yield SagaEntry(
                saga_type=row["saga_type"],
                key=row["saga_key"],
                status=SagaStatus(row["status"]),
                age=_age(row, now),
                correlation_id=row["correlation_id"],
                handled=row["handled"],
                ignored=row["ignored"],
                created_at=utc(row["created_at"]),
                updated_at=utc(row["updated_at"]),
                status_at=utc(row["status_at"]),
                last_error=errors.get(row["owner_key"]),
            )

    def _read[T](self, work: Callable[[sa.Connection], T]) -> T | None:
        tables = self._table, self._deliveries
        return self._transactions.read(
            lambda connection: work(connection) if has_tables(tables, connection) else None
        )


def _position(row: SagaRow) -> Position:
    return utc(row["status_at"]), row["owner_key"]


def _age(row: SagaRow, now: dt.datetime) -> dt.timedelta:
    return max(now - utc(row["status_at"]), dt.timedelta())
