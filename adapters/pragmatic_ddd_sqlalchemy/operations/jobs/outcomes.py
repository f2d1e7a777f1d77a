"""Derives the outcomes of jobs and events from their timers, outbox rows and deliveries."""

import datetime as dt
import functools
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.operations.event_progress import AwaitedEvent, EventProgress
from pragmatic_ddd_sqlalchemy.operations.held_aggregates import HeldAggregate, held_aggregates
from pragmatic_ddd_sqlalchemy.operations.history.aggregate_rows import in_parts
from pragmatic_ddd_sqlalchemy.operations.ignored_events import describe_ignored
from pragmatic_ddd_sqlalchemy.operations.jobs.fields import document_of, user_fields
from pragmatic_ddd_sqlalchemy.operations.jobs.names import DeclaredNames
from pragmatic_ddd_sqlalchemy.operations.jobs.views import JobView, Outcome, SubscriberOutcome
from pragmatic_ddd_sqlalchemy.read_models.states import find_read_model_table
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows
from pragmatic_ddd_sqlalchemy.timers.timeout_holds import HELD_PREFIX

_Row = sa.Row[Any]

_EVENT_COLUMNS = ("message_id", "event_type", "aggregate_type", "aggregate_id", "payload")
_SHARED_COLUMNS = (*_EVENT_COLUMNS, "last_error", "created_at", "due_at")
_CANCELLED_COLUMNS = (*_EVENT_COLUMNS, "created_at", "kind", "outbox", "cancelled_at", "note")
_OUTBOX_COLUMNS = (*_SHARED_COLUMNS, "status", "claimed_at", "sent_at", "receipt")
_TIMER_COLUMNS = (*_SHARED_COLUMNS, "kind", "outbox", "fire_at")
_DELIVERY_COLUMNS = (
    *_SHARED_COLUMNS,
    "consumer_group",
    "subscriber",
    "queue_key",
    "status",
    "status_at",
    "attempts",
    "traceback",
    "ignore_reason",
)
_ENDED = {
    DeliveryStatus.DONE: Outcome.DONE,
    DeliveryStatus.SKIPPED: Outcome.CANCELLED,
    DeliveryStatus.FAILED: Outcome.FAILED,
}
_PRECEDENCE = list(Outcome)


class _Publication(NamedTuple):
    """The state of an event on its way to the subscribers' queues."""

    outcome: Outcome
    at: dt.datetime
    error: str | None = None
    saga: str | None = None  # the only recipient of a timeout
    is_cancelled_timer: bool = False


@attrs.frozen(kw_only=True)
class OutcomeReader:
    """Reads views. The number of statements grows only with every 500 ids.

    Attributes:
        timers: Provides the tables, the name of the outbox and the clock.
        group: The consumer group, or ``None`` for all.
        is_durable: Whether the durable tables can be read.
        has_outbox: Whether the outbox can be read.
        names: Tells jobs from domain events.
    """

    timers: TimerRows
    group: str | None
    is_durable: bool
    has_outbox: bool
    names: DeclaredNames

    def read(self, connection: sa.Connection, ids: Collection[str]) -> dict[str, JobView]:
        """Return the views of the ids that any table has, in the order of ``ids``."""
        outbox = self.timers.store.table
        now = self.timers.clock(database_time(connection, outbox))
        # In the order in which events move, so that none is missed between two statements.
        timers = self._timers(connection, ids)
        sources = {row.message_id: (row, _of_timer(row)) for row in timers if _is_pending(row)}
        if self.has_outbox:
            for row in _rows(connection, outbox, _OUTBOX_COLUMNS, ids):
                sources[row.message_id] = (row, _of_outbox_row(row))
        deliveries = self._deliveries(connection, ids)
        # A recurring timer returns under the id of its cancellation.
        others = set(ids) - sources.keys() - {row.message_id for row in timers}
        for row in self._cancellations(connection, others):
            sources[row.message_id] = (row, _of_cancellation(row))
        running = self._running(connection, deliveries, now)
        registered = self.subscribers_of(
            connection, {row.event_type for row, _ in sources.values()}
        )
        views = {}
        for message_id in ids:
            rows = deliveries.get(message_id, [])
            outcomes = [_of_delivery(row, running, now) for row in rows]
            if message_id in sources:
                source, publication = sources[message_id]
                outcomes += _expected(registered.get(source.event_type, ()), outcomes, publication)
                views[message_id] = _view([source, *rows], outcomes, publication, self.names)
            elif rows:
                views[message_id] = _view(rows, outcomes, None, self.names)
        return views

    def explained(self, connection: sa.Connection, view: JobView) -> JobView:
        """Add the reason to each subscriber for which the event is waiting."""
        if not self.has_outbox:
            return view
        reasons = {}
        waiting = [state for state in view.subscribers if state.outcome is Outcome.WAITING]
        for group in {state.group for state in waiting}:
            progress = EventProgress(
                store=self.timers.store,
                tables=self.timers.tables,
                group=group,
                latest_only=(),  # it decides only whether an obstacle is permanent
                read_models=find_read_model_table(self.timers.tables, connection),
                clock=self.timers.clock,
            )
            events = [
                AwaitedEvent(view.message_id, state.subscriber)
                for state in waiting
                if state.group == group
            ]
            for event, obstacle in progress.obstacles(connection, events).items():
                reasons[group, event.subscriber] = obstacle.reason
        subscribers = tuple(
            attrs.evolve(state, reason=reasons.get((state.group, state.subscriber), state.reason))
            for state in view.subscribers
        )
        return attrs.evolve(view, subscribers=subscribers)

    def subscribers_of(
        self, connection: sa.Connection, event_types: Collection[str]
    ) -> dict[str, list[tuple[str, str]]]:
        """Return the group and name of the registered subscribers of each event name."""
        found: dict[str, list[tuple[str, str]]] = {}
        if not self.is_durable:
            return found
        columns = self.timers.tables.subscriptions.c
        query = sa.select(columns.event_type, columns.consumer_group, columns.subscriber)
        for names in in_parts(event_types):
            for row in connection.execute(query.where(columns.event_type.in_(names))):
                if self.group in (None, row.consumer_group):
                    found.setdefault(row.event_type, []).append(
                        (row.consumer_group, row.subscriber)
                    )
        return found

    def _timers(self, connection: sa.Connection, ids: Collection[str]) -> list[_Row]:
        if not self.is_durable:
            return []
        rows = _rows(connection, self.timers.tables.timers, _TIMER_COLUMNS, ids)
        return [row for row in rows if row.outbox == self.timers.outbox]

    def _cancellations(self, connection: sa.Connection, ids: Collection[str]) -> list[_Row]:
        records = self.timers.cancellations
        if not (ids and self.is_durable and records.is_readable(connection)):
            return []
        rows = _rows(connection, records.table, _CANCELLED_COLUMNS, ids)
        return [row for row in rows if row.outbox == self.timers.outbox]

    def _deliveries(self, connection: sa.Connection, ids: Collection[str]) -> dict[str, list[_Row]]:
        found: dict[str, list[_Row]] = {}
        if not self.is_durable:
            return found
        for row in _rows(connection, self.timers.tables.deliveries, _DELIVERY_COLUMNS, ids):
            if self.group in (None, row.consumer_group):  # in SQL, it could select another index
                found.setdefault(row.message_id, []).append(row)
        return found

    def _running(
        self, connection: sa.Connection, deliveries: Mapping[str, Sequence[_Row]], now: dt.datetime
    ) -> dict[str, HeldAggregate]:
        """Return the queues that a live process holds, by their keys."""
        tables = self.timers.tables
        keys = {
            row.queue_key
            for rows in deliveries.values()
            for row in rows
            if row.status not in _ENDED
        }
        return {
            held.queue_key: held
            for part in in_parts(keys)
            for held in held_aggregates(
                connection, tables, functools.partial(_has_key_in, part), now, dt.timedelta.max
            )
            if not held.is_expired
        }


def _has_key_in(keys: Sequence[str], table: sa.Table) -> sa.ColumnElement[bool]:
    return table.c.queue_key.in_(keys)


def _rows(
    connection: sa.Connection, table: sa.Table, columns: Sequence[str], ids: Collection[str]
) -> Iterator[_Row]:
    query = sa.select(*table.c[tuple(columns)])
    for part in in_parts(ids):
        yield from connection.execute(query.where(table.c.message_id.in_(part))).all()


def _is_pending(timer: _Row) -> bool:
    """A timeout that has fired is shown by its delivery."""
    return timer.kind in (TimerKind.EVENT, TimerKind.TIMEOUT) and timer.fire_at is not None


def _saga_of(timer: _Row) -> str | None:
    return timer.aggregate_type if timer.kind in (TimerKind.TIMEOUT, TimerKind.EARLY) else None


def _of_timer(row: _Row) -> _Publication:
    has_failed = row.last_error and not row.last_error.startswith(HELD_PREFIX)
    outcome = Outcome.RETRYING if has_failed else Outcome.SCHEDULED
    return _Publication(outcome, utc(row.due_at), row.last_error, _saga_of(row))


def _of_cancellation(row: _Row) -> _Publication:
    at = utc(row.cancelled_at)
    return _Publication(Outcome.CANCELLED, at, row.note, _saga_of(row), is_cancelled_timer=True)


def _of_outbox_row(row: _Row) -> _Publication:
    stored_at = utc(row.created_at)
    if row.status == OutboxStatus.FAILED:
        # The outbox does not record when a row failed, only when its last attempt began.
        return _Publication(Outcome.FAILED, utc(row.claimed_at or row.created_at), row.last_error)
    if row.sent_at is None and row.last_error:
        return _Publication(Outcome.RETRYING, utc(row.due_at), row.last_error)
    if row.sent_at is None or utc(row.sent_at) >= UNCONFIRMED_AT:
        return _Publication(Outcome.WAITING, stored_at)
    # An erasure marks a sent row SKIPPED too, but keeps its receipt.
    if row.status == OutboxStatus.SKIPPED and row.receipt is None:
        return _Publication(Outcome.CANCELLED, utc(row.sent_at), row.last_error)
    return _Publication(Outcome.PUBLISHED, utc(row.sent_at))


def _of_delivery(
    row: _Row, running: Mapping[str, HeldAggregate], now: dt.datetime
) -> SubscriberOutcome:
    state = SubscriberOutcome(
        subscriber=row.subscriber,
        group=row.consumer_group,
        outcome=_ENDED.get(row.status, Outcome.WAITING),
        at=utc(row.status_at),
        attempts=row.attempts,
        error=None if row.status == DeliveryStatus.DONE else row.last_error,
        traceback=row.traceback,
        has_delivery=True,
        reason=describe_ignored(row.ignore_reason) if row.status == DeliveryStatus.DONE else None,
    )
    if row.status in _ENDED:
        return state
    held = running.get(row.queue_key)
    if held is not None and held.message_id == row.message_id:
        reason = held.process and f"claimed by process {held.process}"
        return attrs.evolve(state, outcome=Outcome.RUNNING, at=held.since, reason=reason)
    if row.status == DeliveryStatus.RETRYING:
        return attrs.evolve(state, outcome=Outcome.RETRYING, at=utc(row.due_at))
    if utc(row.due_at) > now:
        return attrs.evolve(state, outcome=Outcome.SCHEDULED, at=utc(row.due_at))
    return state


def _expected(
    registered: Collection[tuple[str, str]],
    delivered: Sequence[SubscriberOutcome],
    publication: _Publication,
) -> list[SubscriberOutcome]:
    """Return the outcomes for subscribers that have no delivery.

    A group stores an event for all its subscribers at once, so any other one was added later.
    """
    reached = {state.group for state in delivered}
    return [
        SubscriberOutcome(
            subscriber=name,
            group=group,
            outcome=publication.outcome,
            at=publication.at,
            error=publication.error,
        )
        for group, name in registered
        if group not in reached and publication.saga in (None, name)
    ]


def _view(
    rows: Sequence[_Row],
    subscribers: Sequence[SubscriberOutcome],
    publication: _Publication | None,
    names: DeclaredNames,
) -> JobView:
    states: list[SubscriberOutcome | _Publication] = [*subscribers]
    # A row can fail in the outbox after the subscribers have stored it.
    has_failed = publication and publication.outcome in (Outcome.FAILED, Outcome.RETRYING)
    # A timeout can be cancelled after it has fired.
    if publication and (not states or has_failed or publication.is_cancelled_timer):
        states.append(publication)
    leading = min(states, key=lambda state: _PRECEDENCE.index(state.outcome))
    first = rows[0]
    payload = next((row.payload for row in rows if row.payload is not None), None)
    document = document_of(payload, first.message_id, is_received=publication is None)
    return JobView(
        message_id=first.message_id,
        event_type=first.event_type,
        aggregate_type=first.aggregate_type,
        aggregate_id=first.aggregate_id,
        is_job=names.is_job(first.event_type, first.aggregate_type, first.aggregate_id),
        fields=None if document is None else user_fields(document),
        created_at=utc(first.created_at),
        outcome=leading.outcome,
        error=leading.error,
        at=leading.at,
        is_cancelled_timer=publication is not None and publication.is_cancelled_timer,
        subscribers=tuple(sorted(subscribers, key=lambda state: (state.group, state.subscriber))),
    )
