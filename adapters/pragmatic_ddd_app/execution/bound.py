"""The warning for a command that changes an aggregate bound to it, outside its transaction."""

import functools
import types

import sqlalchemy as sa
from sqlalchemy.orm import InstanceState, Session
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.session.structure.composites import is_modified

_misuse = MisuseLog(__name__)


def bound_aggregates(function: object) -> list[AggregateRoot]:
    """Return the stored aggregates of a method or a partial that are detached and unchanged."""
    bound: list[object] = []
    while isinstance(function, functools.partial):
        bound += [*function.args, *function.keywords.values()]
        function = function.func
    if isinstance(function, types.MethodType):
        bound.append(function.__self__)
    return [value for value in bound if isinstance(value, AggregateRoot) and _is_idle(value)]


def warn_if_changed_outside(command: str, bound: list[AggregateRoot], session: Session) -> None:
    """Call it after the function. One that reads, adds or merges the aggregate is correct."""
    for aggregate in bound:
        state = instance_state(aggregate)
        may_be_merged = state.key is not None and state.key in session.identity_map
        if not state.detached or not state.modified or may_be_merged:
            continue
        # Assigning an equal value also sets ``state.modified``.
        if aggregate.triggered_events or is_modified(aggregate):
            _misuse.once("change-not-stored").warn(
                "command %r changed the %s that is bound to it, which is outside its transaction, "
                "so the change is not stored unless your own SQL writes it: execute a function "
                "that takes the id, and loads the aggregate with work.get",
                command,
                type(aggregate).__name__,
            )


def _is_idle(aggregate: AggregateRoot) -> bool:
    state: object = sa.inspect(aggregate, raiseerr=False)
    return isinstance(state, InstanceState) and state.detached and not state.modified
