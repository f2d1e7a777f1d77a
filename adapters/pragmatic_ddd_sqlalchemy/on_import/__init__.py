"""The listeners for models and migrations, which importing the adapter registers.

Those in this module start the check for a missing outbox. They import it on first use, so that
importing the models loads no further module.
"""

from typing import Any

from sqlalchemy.orm import InstanceState, Mapper

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.pending import (
    has_collected,
    is_accounted_for,
    note_untracked,
    observe_by_default,
)
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener


def _note_collection(aggregate: AggregateRoot) -> None:
    """Cover the loaded aggregates, whose own row may not change."""
    note_untracked(aggregate)  # the core does this only if there is no observer
    _watch(aggregate)


def _note_write(_mapper: Mapper[Any], _connection: object, state: InstanceState[Any]) -> None:
    """Cover the aggregates that have collected events outside the session."""
    aggregate = state.obj()
    if aggregate is not None and not is_accounted_for(aggregate) and has_collected(aggregate):
        _watch(aggregate)


def _watch(aggregate: AggregateRoot) -> None:
    from pragmatic_ddd_sqlalchemy.session.lost_events import missing_outbox

    missing_outbox.watch(aggregate)


observe_by_default(_note_collection)  # the first outbox replaces it
# With these options, SQLAlchemy adds no wrapper, so a restoration can tell them from a user's.
add_listener(AggregateRoot, "after_insert", _note_write, propagate=True, raw=True, retval=True)
add_listener(AggregateRoot, "after_update", _note_write, propagate=True, raw=True, retval=True)
add_listener(AggregateRoot, "after_delete", _note_write, propagate=True, raw=True, retval=True)
