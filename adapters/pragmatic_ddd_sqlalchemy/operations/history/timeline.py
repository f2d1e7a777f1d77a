"""Combines the rows of an aggregate into its timeline."""

import datetime as dt
import heapq
from collections.abc import Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd.ports.timers import SagaStatus
from pragmatic_ddd_sqlalchemy.operations.history.aggregate_rows import (
    AggregateRows,
    AggregateSearch,
    EventColumns,
    FoundDelivery,
    FoundEvent,
    in_parts,
    rows_with_ids,
)
from pragmatic_ddd_sqlalchemy.operations.history.id_search import search_id
from pragmatic_ddd_sqlalchemy.operations.ignored_events import describe_ignored
from pragmatic_ddd_sqlalchemy.operations.timer_operations import (
    TimerEntry,
    cancelled_entry_of,
    timer_entry_of,
)
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.tables import ERASED, UNCONFIRMED_AT
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows

# The message id and the event name, because a broadcast has the id of its domain event.
_EventKey = tuple[str, str]


@attrs.frozen(kw_only=True)
class TimelineDelivery:
    """What one subscriber did with an event; see ``DeliveryEntry``.

    Attributes:
        ignored: Why a saga has ignored the event, if it is DONE without an effect.
    """

    group: str
    subscriber: str
    status: DeliveryStatus
    status_at: dt.datetime
    failures: int
    last_error: str | None
    ignored: str | None = None


@attrs.frozen(kw_only=True)
class TimelineEvent:
    """One event of an aggregate.

    Attributes:
        location: ``outbox``, ``archive``, or ``deliveries`` if only subscribers have it.
        status: Its status in the outbox or the archive.
        is_unconfirmed: Whether it is SENT, but a connector may not have sent it yet.
        last_error: Why it was not sent, or who skipped or erased it.
        payload: Its JSON text, or ``None`` if no table has it any longer.
        deliveries: Those that have not been purged, by group and subscriber.
    """

    message_id: str
    event_type: str
    aggregate_version: int | None
    created_at: dt.datetime
    location: str
    status: OutboxStatus | None = None
    is_unconfirmed: bool = False
    is_erased: bool = False
    last_error: str | None = None
    payload: str | None = attrs.field(default=None, repr=False)
    deliveries: tuple[TimelineDelivery, ...] = ()
    aggregate_type: str = ""
    aggregate_id: str = ""


@attrs.frozen(kw_only=True)
class TimelineSaga:
    """A saga instance whose key is the timeline's id."""

    saga_type: str
    key: str
    status: SagaStatus


@attrs.frozen(kw_only=True)
class Timeline:
    """One page of an aggregate's events, oldest first, and all its timers.

    Attributes:
        total: The number of events on all pages.
        next_offset: The ``offset`` of the page with older events, or ``None`` if there are none.
        cancelled_timers: The timers that an operator has cancelled within ``durable.retention``.
        sagas: The instances with the id as their key, if no aggregate type was given.
        is_partial: Whether a search without an aggregate type has reached one of its limits.
    """

    events: tuple[TimelineEvent, ...]
    timers: tuple[TimerEntry, ...]
    total: int
    next_offset: int | None
    cancelled_timers: tuple[TimerEntry, ...] = ()
    sagas: tuple[TimelineSaga, ...] = ()
    is_partial: bool = False

    @property
    def is_empty(self) -> bool:
        """Whether nothing was found, on any page."""
        return not (self.total or self.timers or self.cancelled_timers or self.sagas)


def is_timeout(event: TimelineEvent) -> bool:
    """Return whether an event without an outbox row has the form of a saga's timeout."""
    is_job = event.aggregate_type == event.event_type  # its subscriber may have its name too
    subscribers = {delivery.subscriber for delivery in event.deliveries}
    return not is_job and event.aggregate_version is None and subscribers == {event.aggregate_type}


def read_timeline(
    connection: sa.Connection, search: AggregateSearch, *, limit: int, offset: int
) -> Timeline:
    """Return the newest ``limit`` events, after leaving out the newest ``offset``."""
    found = search.run(connection, scans_unhandled=False)
    return _page_of(connection, search.timers, found, limit, offset)


def read_timeline_of_id(
    connection: sa.Connection, search: AggregateSearch, *, limit: int, offset: int
) -> Timeline:
    """Like ``read_timeline``, but for every aggregate type; see ``search_id``."""
    timers = search.timers
    matches = search_id(
        connection, timers, search.group, search.aggregate_id, only_outbox=search.only_outbox
    )
    found = rows_with_ids(
        connection,
        timers,
        search.group,
        matches.found,
        archive=matches.archive,
        is_durable=matches.is_durable,
    )
    return attrs.evolve(
        _page_of(connection, timers, found, limit, offset),
        sagas=tuple(
            TimelineSaga(saga_type=name, key=key, status=SagaStatus(status))
            for name, key, status in matches.sagas
        ),
        is_partial=matches.is_partial,
    )


def _page_of(
    connection: sa.Connection, timers: TimerRows, found: AggregateRows, limit: int, offset: int
) -> Timeline:
    events = _events_of(found)
    end = max(len(events) - offset, 0)
    page = events[max(end - limit, 0) : end]
    payloads = _payloads(connection, timers, found, page)
    now = timers.database_time(connection)
    return Timeline(
        events=tuple(
            attrs.evolve(event, payload=payloads.get((event.message_id, event.event_type)))
            for event in page
        ),
        timers=tuple(timer_entry_of(row, now) for row in found.timers),
        cancelled_timers=tuple(
            map(cancelled_entry_of, sorted(found.cancelled_timers, key=lambda row: row["due_at"]))
        ),
        total=len(events),
        next_offset=offset + limit if end > limit else None,
    )


def _events_of(found: AggregateRows) -> list[TimelineEvent]:
    deliveries: dict[_EventKey, list[FoundDelivery]] = {}
    for delivery in found.deliveries:
        deliveries.setdefault(_key_of(delivery), []).append(delivery)
    # A row that was archived during the search is in both lists.
    own_rows = {_key_of(row): (row, "outbox") for row in found.outbox}
    own_rows |= {_key_of(row): (row, "archive") for row in found.archived}
    own = [
        _own_event(row, location, deliveries.pop(_key_of(row), []))
        for row, location in sorted(own_rows.values(), key=lambda located: located[0]["id"])
    ]
    delivered = [_event(rows[0], "deliveries", rows) for rows in deliveries.values()]
    return list(heapq.merge(delivered, own, key=lambda event: event.created_at))


def _own_event(
    row: FoundEvent, location: str, deliveries: Sequence[FoundDelivery]
) -> TimelineEvent:
    return attrs.evolve(
        _event(row, location, deliveries),
        status=OutboxStatus(row["status"]),
        is_unconfirmed=row["sent_at"] is not None and utc(row["sent_at"]) == UNCONFIRMED_AT,
        is_erased=not row["has_content"],
        last_error=row["last_error"],
    )


def _event(row: EventColumns, location: str, deliveries: Sequence[FoundDelivery]) -> TimelineEvent:
    results = [
        TimelineDelivery(
            group=delivery["consumer_group"],
            subscriber=delivery["subscriber"],
            status=DeliveryStatus(delivery["status"]),
            status_at=utc(delivery["status_at"]),
            failures=delivery["failures"],
            last_error=delivery["last_error"],
            ignored=describe_ignored(delivery["ignore_reason"]),
        )
        for delivery in deliveries
    ]
    return TimelineEvent(
        message_id=row["message_id"],
        event_type=row["event_type"],
        aggregate_type=row["aggregate_type"],
        aggregate_id=row["aggregate_id"],
        aggregate_version=row["aggregate_version"],
        created_at=utc(row["created_at"]),
        location=location,
        deliveries=tuple(sorted(results, key=lambda result: (result.group, result.subscriber))),
    )


def _payloads(
    connection: sa.Connection,
    timers: TimerRows,
    found: AggregateRows,
    events: Sequence[TimelineEvent],
) -> dict[_EventKey, str]:
    tables = [timers.store.table]
    if found.archive is not None:
        tables.append(found.archive)
    if found.is_durable:
        tables.append(timers.tables.deliveries)
    # Another group may have received an event of another aggregate under the same id.
    owners = {(event.message_id, event.aggregate_id) for event in events}
    payloads: dict[_EventKey, str] = {}
    for table in tables:
        query = sa.select(*table.c["message_id", "event_type", "aggregate_id", "payload"])
        query = query.where(table.c.headers != ERASED)
        for message_ids in in_parts({event.message_id for event in events}):
            for row in connection.execute(query.where(table.c.message_id.in_(message_ids))):
                if (row.message_id, row.aggregate_id) in owners:
                    payloads.setdefault((row.message_id, row.event_type), row.payload)
    return payloads


def _key_of(row: EventColumns) -> _EventKey:
    return row["message_id"], row["event_type"]
