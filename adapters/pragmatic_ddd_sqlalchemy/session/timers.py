"""What a session's transaction changes in the timer and saga tables."""

from collections.abc import Iterable, Iterator

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.outbox.encoding import EventEncoding
from pragmatic_ddd.domain import AggregateRoot, Saga
from pragmatic_ddd.domain.entity import id_of, is_identified_by, message_key
from pragmatic_ddd.domain.scheduling import Cancellation, Completion, ScheduledEvent
from pragmatic_ddd.errors import ForeignEventError
from pragmatic_ddd.ports.timers import SagaStatus, TimerChange, TimerKind
from pragmatic_ddd_sqlalchemy.connections.snapshot_isolation import without_snapshot_conflicts
from pragmatic_ddd_sqlalchemy.session.savepoints import Pin, State
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows


def removal_of(aggregate: AggregateRoot) -> TimerChange:
    """Return the change that cancels all timers of an aggregate."""
    owner = aggregate.aggregate_name, message_key(aggregate, str(id_of(aggregate)))
    kind = TimerKind.TIMEOUT if isinstance(aggregate, Saga) else TimerKind.EVENT
    return TimerChange(owner=owner, kind=kind)


def requested_changes(
    pins: Iterable[tuple[State, Pin]], encoding: EventEncoding
) -> Iterator[TimerChange]:
    """Yield the changes that the aggregates have requested, unless they were then deleted."""
    for state, pin in pins:
        if not state.was_deleted:
            yield from timer_changes(pin.aggregate, pin.built, encoding)


def timer_changes(
    aggregate: AggregateRoot, built: Iterable[object], encoding: EventEncoding
) -> Iterator[TimerChange]:
    """Yield the changes to timers among an aggregate's built events."""
    for request in built:
        if isinstance(request, Completion):
            yield removal_of(aggregate)
        elif isinstance(request, Cancellation):
            yield attrs.evolve(removal_of(aggregate), name=request.name)
        elif isinstance(request, ScheduledEvent):
            event, base = request.event, removal_of(aggregate)
            if not is_identified_by(aggregate, event.aggregate_id):
                raise ForeignEventError(
                    base.owner[0], id_of(aggregate), event.event_type, event.aggregate_id
                )
            change = encoding.encode_scheduled(attrs.evolve(request, event=event), base.owner)
            yield attrs.evolve(change, kind=base.kind)


def start_saga(timers: TimerRows, connection: sa.Connection, saga: Saga) -> None:
    """Record an instance that the application has added, and deliver its early events."""
    now, table = timers.database_time(connection), timers.tables.timers
    with without_snapshot_conflicts(connection):
        row = timers.sagas.lock(connection, timers.outbox, type(saga), str(saga.id), now)
        status = SagaStatus.RUNNING.value
        timers.sagas.update(
            connection, row["owner_key"], status=status, status_at=now, updated_at=now
        )
        if row["early"]:
            waiting = table.c.owner_key == row["owner_key"], table.c.fire_at.is_not(None)
            connection.execute(sa.update(table).where(*waiting).values(fire_at=now))
