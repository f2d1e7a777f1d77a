"""Makes ``Session.merge`` keep the events of an aggregate."""

from sqlalchemy.orm import Session, object_mapper, object_session
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot, DomainEvent
from pragmatic_ddd.domain.pending import add_pending, note_tracked, withheld_events
from pragmatic_ddd.domain.triggered_events import PendingItem, is_deferred
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.lost_events import unstored
from pragmatic_ddd_sqlalchemy.session.tracking.aggregates import describe, has_events
from pragmatic_ddd_sqlalchemy.session.tracking.work import TrackedSession


def check_mergeable(session: Session, given: object) -> None:
    """Raise ``UnitOfWorkError`` if merging an instance would lose events."""
    if has_events(given) and _has_deferred_events(given):
        raise UnitOfWorkError(
            f"merge() cannot copy deferred events of {describe(given)}: use add()"
        )
    mapper = object_mapper(given)
    for referred, *_ in mapper.cascade_iterator("merge", instance_state(given)):
        # A backref can lead back to the instance itself.
        is_other = referred is not given and object_session(referred) is not session
        if is_other and has_events(referred):
            raise UnitOfWorkError(
                f"merge() would lose the events of {describe(referred)}: merge it separately"
            )


def carry_events(session: TrackedSession, given: AggregateRoot, merged: AggregateRoot) -> None:
    """Copy the events of an instance passed to ``merge`` to the merged instance.

    The original keeps them until they are stored, because the merge may have to be repeated.
    """
    stack = session.outbox_work.open_stack(session)
    unstored.stop_watching(given)
    note_tracked(given)
    ready = given.triggered_events.mark()  # none is deferred
    carried = 0 if stack is None else stack.carried_from(given)
    if instance_state(merged).key is None and not merged.triggered_events:
        # No row exists, so the transaction that flushed the original was rolled back.
        for event in withheld_events(given):
            _copy_to(merged, event)
    for event in ready[carried:]:
        _copy_to(merged, event)
    if stack is not None and len(ready) > carried:
        stack.top.carried[instance_state(given)] = given, len(ready)


def _has_deferred_events(aggregate: AggregateRoot) -> bool:
    return any(map(is_deferred, aggregate.triggered_events.mark()))


def _copy_to(aggregate: AggregateRoot, item: PendingItem) -> None:
    if isinstance(item, DomainEvent):
        aggregate.collect_event(item)
    else:
        add_pending(aggregate, item)
