"""What a session's transaction changes in the timer and saga tables."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Self

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd.application.outbox.encoding import EventEncoding
from pragmatic_ddd.domain import AggregateRoot, Saga
from pragmatic_ddd.domain.entity import id_of, is_identified_by, message_key
from pragmatic_ddd.domain.saga import saga_key
from pragmatic_ddd.domain.scheduling import Cancellation, Completion, ScheduledEvent
from pragmatic_ddd.domain.typed_ids import id_spellings
from pragmatic_ddd.errors import ForeignEventError
from pragmatic_ddd.ports.timers import SagaStatus, TimerChange, TimerKind
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.tracked import TrackedAggregate
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows


@attrs.define(eq=False)
class DeletedOwners:
    """The aggregates that one transaction or savepoint has deleted, which may own timers.

    Attributes:
        removals: For each of them, the changes that cancel its timers.
        successors: The sagas that were added after a removal. This keeps them in the identity map.
    """

    removals: dict[State, list[TimerChange]] = attrs.field(factory=dict)
    successors: list[AggregateRoot] = attrs.field(factory=list)

    def absorb(self, released: Self) -> None:
        self.removals |= released.removals
        self.successors += released.successors


def removals_of(aggregate: AggregateRoot) -> list[TimerChange]:
    """Return the changes that cancel all timers of an aggregate, under each spelling of its id."""
    removals = [_removal(aggregate, text) for text in id_spellings(id_of(aggregate))]
    return list({removal.owner: removal for removal in removals}.values())


def _removal(aggregate: AggregateRoot, aggregate_id: str) -> TimerChange:
    kind = TimerKind.EVENT
    if isinstance(aggregate, Saga):
        kind = TimerKind.TIMEOUT
        aggregate_id = saga_key(aggregate)
    owner = aggregate.aggregate_name, message_key(aggregate, aggregate_id)
    return TimerChange(owner=owner, kind=kind)


def changes_of_deleted(
    session: Session, removals: Mapping[State, Iterable[TimerChange]]
) -> Iterator[TimerChange]:
    """Yield the ``removals_of`` the aggregates that are still deleted at the commit."""
    for state, changes in removals.items():
        has_successor = state.key is not None and state.key in session.identity_map
        for change in changes if state.was_deleted else ():
            # Both kinds cancel the timers, but a TIMEOUT would also complete the new saga.
            yield attrs.evolve(change, kind=TimerKind.EVENT) if has_successor else change


def requested_changes(
    with_events: Iterable[tuple[State, TrackedAggregate]], encoding: EventEncoding
) -> Iterator[TimerChange]:
    """Yield the changes that the aggregates have requested, unless they were then deleted."""
    for state, tracked in with_events:
        if not state.was_deleted:
            yield from timer_changes(tracked.aggregate, tracked.built, encoding)


def timer_changes(
    aggregate: AggregateRoot, built: Iterable[object], encoding: EventEncoding
) -> Iterator[TimerChange]:
    """Yield the changes to timers among an aggregate's built events."""
    for request in built:
        if isinstance(request, Completion):
            yield from removals_of(aggregate)
        elif isinstance(request, Cancellation):
            for removal in removals_of(aggregate):
                yield attrs.evolve(removal, name=request.name)
        elif isinstance(request, ScheduledEvent):
            event = request.event
            base = _removal(aggregate, event.aggregate_id)
            if not is_identified_by(aggregate, event.aggregate_id):
                raise ForeignEventError(
                    base.owner[0], id_of(aggregate), event.event_type, event.aggregate_id
                )
            for removal in removals_of(aggregate):
                if removal.owner != base.owner:  # the timer that it replaces may be stored there
                    yield attrs.evolve(removal, name=request.name)
            change = encoding.encode_scheduled(attrs.evolve(request, event=event), base.owner)
            yield attrs.evolve(change, kind=base.kind)


def start_saga(timers: TimerRows, connection: sa.Connection, saga: Saga) -> None:
    """Record an instance that the application has added, and deliver its early events."""
    now, table = timers.database_time(connection), timers.tables.timers
    with transactions_of(connection.dialect).without_snapshot_conflicts(connection):
        row = timers.sagas.lock(connection, timers.outbox, type(saga), saga_key(saga), now)
        status = SagaStatus.RUNNING.value
        timers.sagas.update(
            connection, row["owner_key"], status=status, status_at=now, updated_at=now
        )
        if row["early"]:
            waiting = table.c.owner_key == row["owner_key"], table.c.fire_at.is_not(None)
            connection.execute(sa.update(table).where(*waiting).values(fire_at=now))
