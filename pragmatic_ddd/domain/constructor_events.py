"""Rejects the events that a constructor raises for an aggregate that is only being loaded.

A hand-written repository loads an unmapped aggregate by calling its constructor with the stored
version. An event of that constructor would be stored again with every change. The commit rejects
it, and not the constructor, because a repository may discard it, and a unit test stores nothing.
"""

import functools
import inspect
from collections.abc import Callable
from typing import Any

from pragmatic_ddd._orm import ORM_STATE, is_declarative
from pragmatic_ddd.domain.pending import PENDING_KEY
from pragmatic_ddd.errors import UnitOfWorkError

_CONSTRUCTORS = ("__init__", "__post_init__", "__attrs_post_init__")


def watch_constructors(cls: type) -> None:
    """Wrap the constructor code in the body of an aggregate's class."""
    if is_declarative(cls):
        return
    watch = functools.cache(_watched)  # one function may have two of the names
    for name in _CONSTRUCTORS:
        if inspect.isfunction(function := vars(cls).get(name)):
            type.__setattr__(cls, name, watch(function))


def reject_events_of_load(aggregate: Any) -> None:  # noqa: ANN401  # an AggregateRoot
    """Raise ``UnitOfWorkError`` if an event that was raised by loading it is still pending."""
    pending = aggregate.__dict__.get(PENDING_KEY)
    if pending is None or pending.raised_by_load is None:
        return
    if any(item is pending.raised_by_load for item in pending.events.mark()):
        raise UnitOfWorkError(
            f"the constructor of {type(aggregate).__qualname__} has raised an event for an "
            "aggregate with a stored version, so every load would store the event again: raise "
            "it in a class method that creates the aggregate, whose version must start at 0"
        )


def _watched(constructor: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(constructor)
    def construct(self: object, /, *args: object, **kwargs: object) -> None:
        constructor(self, *args, **kwargs)
        fields = self.__dict__
        pending = fields.get(PENDING_KEY)
        if pending is None or not pending.events or ORM_STATE in fields:
            return
        if getattr(self, "version", 0):
            pending.raised_by_load = pending.events.mark()[0]

    return construct
