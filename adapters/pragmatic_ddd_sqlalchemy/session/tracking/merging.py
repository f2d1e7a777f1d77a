"""Makes ``Session.merge`` keep the events of an aggregate."""

from sqlalchemy.orm import Session, object_mapper, object_session
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.triggered_events import is_deferred
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.tracking.aggregates import describe, has_events


def check_mergeable(session: Session, given: object) -> None:
    """Raise ``UnitOfWorkError`` if merging an instance would lose events."""
    if has_events(given) and _has_deferred_events(given):
        raise UnitOfWorkError(
            f"merge() cannot copy deferred events of {describe(given)}: use add()"
        )
    mapper = object_mapper(given)
    for referred, *_ in mapper.cascade_iterator("merge", instance_state(given)):
        if has_events(referred) and object_session(referred) is not session:
            raise UnitOfWorkError(
                f"merge() would lose the events of {describe(referred)}: merge it separately"
            )


def _has_deferred_events(aggregate: AggregateRoot) -> bool:
    return any(map(is_deferred, aggregate.triggered_events.mark()))
