"""Fires due timers. Taking a timer and storing its event is one transaction, so it needs no lease.

A process takes only the events, sagas and recurring events that it knows. Others are left for
another release or service, and are reported as overdue if none takes them.
"""

import datetime as dt
import itertools
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.events.retries import error_line
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import OutboxStoreError, SubscriptionError
from pragmatic_ddd.ports.consumer import Addressee, ReceivedEvent
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.dialects.batch_sql import BatchSql, as_rows
from pragmatic_ddd_sqlalchemy.durable.rows import TimerKey, TimerRow
from pragmatic_ddd_sqlalchemy.durable.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.durable.tables import TIMER_INDEX
from pragmatic_ddd_sqlalchemy.durable.timers import (
    MAX_RETRY_DELAY,
    TimerRows,
    message_in,
    primary_key_of,
)
from pragmatic_ddd_sqlalchemy.errors import is_permanent
from pragmatic_ddd_sqlalchemy.rows import truncated, utc
from pragmatic_ddd_sqlalchemy.tables import MAX_ERROR_LENGTH

_logger = logging.getLogger(__name__)

TIMER_HEADER = "saga-timer"  # on a delivery that a timer has made: the timer's name
# Its own aggregate type gives an expired early event a queue in which it blocks no other event.
EARLY_EVENT = "pragmatic-ddd.early-event"

_BATCH_SIZE = 500
_BATCH_CHARACTERS = 4_000_000
_MIN_RETRY_DELAY = dt.timedelta(seconds=1)


class IRecurringEvent(Protocol):
    """Creates the events of a recurring timer."""

    def tick(self, row: TimerRow, now: dt.datetime) -> tuple[OutboxMessage, dt.datetime]:
        """Return the message to store, and the timer's next due time."""


class FiredTimer(NamedTuple):
    """A timer that has fired, and how long after its due time."""

    event_type: str
    lateness: dt.timedelta


@attrs.frozen
class FiringResult:
    """What one transaction has done with due timers.

    Attributes:
        fired: The timers whose events it has stored.
        failed: The ids of those that it has postponed with their error.
    """

    fired: list[FiredTimer] = attrs.Factory(list)
    failed: list[str] = attrs.Factory(list)

    def __len__(self) -> int:
        return len(self.fired) + len(self.failed)


class _DueTimer(TimerKey):
    size: int | None


@attrs.define(kw_only=True, eq=False)
class TimerFiring:
    """Fires one process's timers, in the caller's transaction.

    Attributes:
        timers: The timers of the outbox.
        decode: Raises an exception if a message's event cannot be read.
        event_types: The names and aliases of the events to publish.
        recurring: The recurring events to publish, by ``owner_key``.
        sagas: The names of the sagas whose timers go to ``deliveries``.
        deliveries: The deliveries of their group.
    """

    timers: TimerRows
    decode: Callable[[OutboxMessage], DomainEvent]
    event_types: Collection[str] = ()
    recurring: Mapping[str, IRecurringEvent] = attrs.Factory(dict)
    sagas: Collection[str] = ()
    deliveries: SqlAlchemyDeliveryStore | None = None

    def next_due(
        self, connection: sa.Connection, within: dt.timedelta
    ) -> dict[TimerKind, dt.timedelta]:
        """Return the time until the next timer of each kind, if that is at most ``within``."""
        now = self.timers.database_time(connection)
        column = self.timers.tables.timers.c.fire_at
        kinds = [kind for kind in TimerKind if self._known(kind)[1]]
        first = [self._due(kind, now + within, column).limit(1).scalar_subquery() for kind in kinds]
        times = connection.execute(sa.select(*first)).one() if kinds else ()
        return {kind: utc(at) - now for kind, at in zip(kinds, times, strict=True) if at}

    def fire(self, connection: sa.Connection, kind: TimerKind) -> FiringResult:
        """Fire a batch in the order of the due times."""
        now = self.timers.database_time(connection)
        rows = self._lock_due(connection, kind, now)
        result = FiringResult()
        for batch in [[row] for row in rows] if kind is TimerKind.RECURRING else [rows]:
            if batch:
                self._fire_or_split(connection, kind, batch, now, result)
        return result

    def _known(self, kind: TimerKind) -> tuple[str, Collection[str]]:
        if kind is TimerKind.EVENT:
            return "event_type", self.event_types
        if kind is TimerKind.RECURRING:
            return "owner_key", self.recurring
        return "aggregate_type", self.sagas

    def _due(
        self, kind: TimerKind, until: dt.datetime, *columns: sa.ColumnElement[object]
    ) -> "sa.Select[*tuple[object, ...]]":
        table = self.timers.tables.timers
        (name, values) = self._known(kind)
        query = sa.select(*columns).where(
            table.c.kind == kind.value,
            table.c.fire_at <= until,
            table.c.outbox == self.timers.outbox,
            table.c[name].in_(list(values)),
        )
        for dialect in ("mysql", "mariadb"):
            query = query.with_hint(table, f"FORCE INDEX ({TIMER_INDEX})", dialect)
        return query.order_by(table.c.fire_at)

    def _lock_due(
        self, connection: sa.Connection, kind: TimerKind, now: dt.datetime
    ) -> list[TimerRow]:
        table = self.timers.tables.timers
        size = sa.func.length(table.c.payload).label("size")
        query = self._due(kind, now, table.c.owner_key, table.c.name, size).limit(_BATCH_SIZE)
        due = as_rows(_DueTimer, connection.execute(query.with_for_update(skip_locked=True)))
        sizes = itertools.accumulate((row["size"] or 0 for row in due), initial=0)
        keys = [row for row, before in zip(due, sizes, strict=False) if before < _BATCH_CHARACTERS]
        read = BatchSql(table).select(TimerRow, by="owner_key name")
        return sorted(
            read.fetch(connection, keys), key=lambda row: (row["due_at"], row["message_id"])
        )

    def _fire_or_split(
        self,
        connection: sa.Connection,
        kind: TimerKind,
        rows: Sequence[TimerRow],
        now: dt.datetime,
        result: FiringResult,
    ) -> None:
        savepoint = connection.begin_nested()
        try:
            self._fire(connection, kind, rows, now)
        except Exception as error:
            if _is_transient(error):
                raise
            savepoint.rollback()
            if len(rows) == 1:
                self._postpone(connection, rows[0], now, error)
                result.failed.append(rows[0]["message_id"])
                return
        else:
            savepoint.commit()
            for row in rows:
                lateness = max(now - utc(row["due_at"]), dt.timedelta())
                result.fired.append(FiredTimer(row["event_type"], lateness))
            return
        for half in (rows[: len(rows) // 2], rows[len(rows) // 2 :]):
            self._fire_or_split(connection, kind, half, now, result)

    def _fire(
        self, connection: sa.Connection, kind: TimerKind, rows: Sequence[TimerRow], now: dt.datetime
    ) -> None:
        if kind is TimerKind.RECURRING:
            try:
                message, due = self.recurring[rows[0]["owner_key"]].tick(rows[0], now)
            except Exception as error:  # whatever its class, it is not an outage of this database
                raise RuntimeError(f"cannot build the event: {error_line(error)}") from error
            self.timers.store.store_in(connection, [message])
            self._update(connection, rows[0], due_at=due, fire_at=due, last_error=None)
            return
        messages = [message_in(row) for row in rows]
        events = list(map(self.decode, messages))
        if kind is TimerKind.EVENT:
            self.timers.store.store_in(connection, messages)
            self.timers.delete(connection, rows)
        elif self.deliveries is not None:
            received = list(map(_for_saga, rows, messages))
            subscribers = self.deliveries.store_in(connection, received)
            for message, event in zip(messages, events, strict=True):
                is_handled = event.event_type in self.timers.timeouts[message.aggregate_type]
                if not is_handled or message.aggregate_type not in subscribers.get(
                    message.event_type, ()
                ):
                    raise SubscriptionError(
                        f"saga {message.aggregate_type} no longer handles {message.event_type}: "
                        "restore its method, or cancel the timer"
                    )
            # The saga deletes the row, so that it notices a cancellation in between.
            fired = [{**primary_key_of(row), "fire_at": None, "last_error": None} for row in rows]
            update = BatchSql(self.timers.tables.timers).update("fire_at last_error")
            update.execute(connection, fired)

    def _postpone(
        self, connection: sa.Connection, row: TimerRow, now: dt.datetime, error: Exception
    ) -> None:
        text = truncated(error_line(error), MAX_ERROR_LENGTH)
        if text != row["last_error"]:
            _logger.error(
                "timer %r of %s %r cannot fire, and is retried until it is cancelled: %s",
                row["name"],
                row["aggregate_type"],
                row["aggregate_id"],
                text,
                exc_info=error,
            )
        delay = min(max(now - utc(row["due_at"]), _MIN_RETRY_DELAY), MAX_RETRY_DELAY)
        self._update(connection, row, fire_at=now + delay, last_error=text)

    def _update(self, connection: sa.Connection, row: TimerRow, **values: object) -> None:
        update = sa.update(self.timers.tables.timers).filter_by(**primary_key_of(row))
        connection.execute(update.values(values))


def _for_saga(row: TimerRow, message: OutboxMessage) -> ReceivedEvent:
    saga = message.aggregate_type
    message = attrs.evolve(
        message,
        aggregate_type=EARLY_EVENT if row["kind"] == TimerKind.EARLY else saga,
        headers={**message.headers, TIMER_HEADER: row["name"]},
    )
    return ReceivedEvent(message=message, addressee=Addressee(subscriber=saga, only_this=True))


def _is_transient(error: Exception) -> bool:
    if isinstance(error, sa.exc.DBAPIError):
        return not is_permanent(error)
    return isinstance(error, OutboxStoreError) and error.retryable
