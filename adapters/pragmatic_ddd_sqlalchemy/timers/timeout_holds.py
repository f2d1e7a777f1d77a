"""Holds a saga's timeout until its instance has handled the events stored before it was due.

A delivery does not store its instance, so a scan decodes the sagas' unfinished deliveries. One scan
serves all timeouts that were due when it began, and the next one decodes only new deliveries.

A held timeout keeps its due time, and its ``last_error`` names the event that it waits for. Queries
for due timers pass over it while that delivery is unfinished, so waiting needs no scans or writes.

A large backlog delays all timeouts by the time of that scan. Key functions run outside any
middleware. While a serializer or codec is unavailable, the key is assumed to be the aggregate id,
so a timeout can overtake an event with another key. A fired timer's event holds no timeout.

With a broker, timeouts also wait for the service's own events in the outbox; see ``UnsentEvents``.
"""

import datetime as dt
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.events.decoding_errors import is_invalid_event
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.backends.selection import force_index
from pragmatic_ddd_sqlalchemy.durable.rows import (
    DeliveryId,
    DeliveryMessage,
    StoredTime,
    TimerRow,
    delivered_message,
)
from pragmatic_ddd_sqlalchemy.durable.tables import STATUS_INDEX, TIMER_INDEX
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows, column_names
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows

if TYPE_CHECKING:  # only a service with a broker loads it
    from pragmatic_ddd_sqlalchemy.timers.unsent_events import UnsentEvents

_Identity = tuple[int, str, str]  # row id, saga and message id, because either id can be reused

# The message id follows it. A stored format: see ADR 0040.
HELD_PREFIX = "waits for event "

_UNFINISHED = (DeliveryStatus.PENDING, DeliveryStatus.RETRYING, DeliveryStatus.FAILED)
_IDS_PER_PAGE = 50_000
_MESSAGES_PER_PAGE = 100
_DECODING_RETRY_SECONDS = 10.0
_MILLISECOND = dt.timedelta(milliseconds=1)  # the resolution of SQLite's clock


class ISagaKeys(Protocol):
    """Finds the instance of an event; see ``SagaHandler``."""

    def id_of(self, event: DomainEvent) -> object: ...

    def timer_name(self, event: DomainEvent) -> str | None: ...


class IRead(Protocol):
    """Runs a function in a read-only transaction."""

    def __call__[T](self, work: Callable[[sa.Connection], T], /) -> T: ...


class _UnfinishedDelivery(DeliveryId):
    subscriber: str
    message_id: str
    saga_key: str | None
    created_at: StoredTime


class _SagaMessage(DeliveryId, DeliveryMessage):
    subscriber: str


class _StoredEvent(NamedTuple):
    stored_at: dt.datetime
    message_id: str


class _Correlation(NamedTuple):
    key: str | None = None
    likely_key: str | None = None
    is_timer: bool = False
    expires_at: float = math.inf  # on the monotonic clock


@attrs.frozen
class UnfinishedEvents:
    """The result of a scan.

    Attributes:
        as_of: When it began, or just before the oldest event that waited in the outbox. It says
            nothing about timeouts that became due later.
        resumed_at: When the process began to fire timeouts after a start or an outage. Events
            that were stored earlier may have been delayed by the downtime, so they hold too.
        oldest: The oldest unfinished event, by saga name and key.
    """

    as_of: dt.datetime
    resumed_at: dt.datetime | None = None
    oldest: dict[tuple[str, str], _StoredEvent] = attrs.Factory(dict)

    def hold_of(self, timeout: TimerRow) -> str | None:
        """Return the ``last_error`` of a timeout that must wait."""
        event = self.oldest.get((timeout["aggregate_type"], timeout["aggregate_id"]))
        due_at = utc(timeout["due_at"])
        if event is None or event.stored_at > max(due_at, self.resumed_at or due_at):
            return None
        return HELD_PREFIX + event.message_id


@attrs.define(kw_only=True, eq=False)
class TimeoutHolds:
    """Finds the unfinished events of one group's sagas. Only one thread may scan.

    Attributes:
        timers: The timers of the outbox.
        group: The consumer group.
        sagas: The sagas by name.
        decode: Returns the event in a message.
        unsent: Finds their events in the outbox, if those wait for a broker.
    """

    timers: TimerRows
    group: str
    sagas: Mapping[str, ISagaKeys]
    decode: Callable[[OutboxMessage], DomainEvent]
    unsent: "UnsentEvents | None" = None
    _correlations: dict[_Identity, _Correlation] = attrs.field(factory=dict, init=False)
    _is_outbox_late: bool = attrs.field(default=False, init=False)
    _outbox_late_until: dt.datetime | None = attrs.field(default=None, init=False)

    def scan(
        self, read: IRead, resumed_at: dt.datetime | None = None
    ) -> Iterator[UnfinishedEvents | None]:
        """Yield ``None`` between steps, so that other timers can fire, and then the result."""
        # In the order in which events move, so that none is missed between two statements.
        unsent_since = None if self.unsent is None else read(self.unsent.waiting_since)
        now = read(self.timers.database_time)
        if self._is_outbox_late:  # its events were committed in time, but stored after the due time
            self._outbox_late_until = now
        self._is_outbox_late = unsent_since is not None and read(
            lambda connection: self._has_timeout_between(connection, unsent_since, now)
        )
        result = UnfinishedEvents(
            as_of=now if unsent_since is None else min(now, unsent_since - _MILLISECOND),
            resumed_at=max(filter(None, (resumed_at, self._outbox_late_until)), default=None),
        )
        still_unfinished: set[_Identity] = set()
        for deliveries in self._pages(read, now):
            new_ids = [row["id"] for row in deliveries if self._needs_decoding(row)]
            for start in range(0, len(new_ids), _MESSAGES_PER_PAGE):
                for message in self._messages(read, new_ids[start : start + _MESSAGES_PER_PAGE]):
                    self._correlations[_identity(message)] = self._correlate(message)
                    yield None
            for row in deliveries:
                self._add(result, row)
                still_unfinished.add(_identity(row))
            yield None
        for identity in self._correlations.keys() - still_unfinished:
            del self._correlations[identity]
        yield result

    def scan_in(self, connection: sa.Connection) -> UnfinishedEvents:
        """Run a whole scan in the caller's transaction."""

        def read[T](work: Callable[[sa.Connection], T]) -> T:
            return work(connection)

        return next(result for result in self.scan(read) if result is not None)

    def _has_timeout_between(
        self, connection: sa.Connection, start: dt.datetime, end: dt.datetime
    ) -> bool:
        table = self.timers.tables.timers
        query = sa.select(table.c.name).where(
            table.c.kind == TimerKind.TIMEOUT.value,
            table.c.fire_at.between(start, end),
            table.c.outbox == self.timers.outbox,
            table.c.aggregate_type.in_(list(self.sagas)),
        )
        return connection.scalar(force_index(query, table, TIMER_INDEX).limit(1)) is not None

    def _pages(self, read: IRead, as_of: dt.datetime) -> Iterator[list[_UnfinishedDelivery]]:
        """Page by id, because a delivery can change its status between two pages."""
        table = self.timers.tables.deliveries
        row_id = table.c.id + 0  # not along the primary key, where most rows are finished
        query = sa.select(*table.c[column_names(_UnfinishedDelivery)]).where(
            table.c.status.in_([status.value for status in _UNFINISHED]),
            table.c.consumer_group == self.group,
            table.c.subscriber.in_(list(self.sagas)),
            table.c.created_at <= as_of,
            row_id > sa.bindparam("after"),
        )
        query = force_index(query, table, STATUS_INDEX).order_by(row_id).limit(_IDS_PER_PAGE)

        def page_after(last_id: int) -> list[_UnfinishedDelivery]:
            return read(
                lambda connection: as_rows(
                    _UnfinishedDelivery, connection.execute(query, {"after": last_id})
                )
            )

        page = page_after(0)
        yield page
        while len(page) == _IDS_PER_PAGE:
            page = page_after(page[-1]["id"])
            yield page

    def _needs_decoding(self, row: _UnfinishedDelivery) -> bool:
        known = self._correlations.get(_identity(row))
        return known is None or known.expires_at <= time.monotonic()

    def _messages(self, read: IRead, ids: Sequence[int]) -> list[_SagaMessage]:
        columns = self.timers.tables.deliveries.c
        query = sa.select(*columns[column_names(_SagaMessage)]).where(
            columns.id.in_(ids), columns.payload.is_not(None)
        )
        return read(lambda connection: as_rows(_SagaMessage, connection.execute(query)))

    def _correlate(self, row: _SagaMessage) -> _Correlation:
        try:
            event = self.decode(delivered_message(row))
        except Exception as error:  # noqa: BLE001  # the delivery's own attempt reports it
            if is_invalid_event(error):
                return _Correlation()
            # The serializer may recover. Until then, assume the most common key.
            expires_at = time.monotonic() + _DECODING_RETRY_SECONDS
            return _Correlation(likely_key=row["aggregate_id"], expires_at=expires_at)
        try:
            saga = self.sagas[row["subscriber"]]
            if saga.timer_name(event) is not None:
                return _Correlation(is_timer=True)
            return _Correlation(key=str(saga.id_of(event)))
        except Exception:  # noqa: BLE001  # the delivery's own attempt reports it
            return _Correlation()

    def _add(self, result: UnfinishedEvents, row: _UnfinishedDelivery) -> None:
        correlation = self._correlations.get(_identity(row), _Correlation())
        # A release that can read the event may have stored the key with a failed attempt.
        key = correlation.key or row["saga_key"] or correlation.likely_key
        if key is None or correlation.is_timer:
            return
        instance = row["subscriber"], key
        event = _StoredEvent(utc(row["created_at"]), row["message_id"])
        if instance not in result.oldest or event.stored_at < result.oldest[instance].stored_at:
            result.oldest[instance] = event


def is_not_held(timers: TimerRows, group: str) -> sa.ColumnElement[bool]:
    """Return the condition that a timer does not name an unfinished event of its saga."""
    timer = timers.tables.timers.c
    delivery = timers.tables.deliveries.c
    # A scalar subquery, because a planner may answer EXISTS by reading all deliveries.
    position = sa.select(delivery.seq).where(
        delivery.message_id == sa.func.substr(timer.last_error, len(HELD_PREFIX) + 1),
        delivery.consumer_group == group,
        delivery.subscriber == timer.aggregate_type,
    )
    return timer.last_error.is_(None) | position.scalar_subquery().is_(None)


def _identity(row: _UnfinishedDelivery | _SagaMessage) -> _Identity:
    return row["id"], row["subscriber"], row["message_id"]
