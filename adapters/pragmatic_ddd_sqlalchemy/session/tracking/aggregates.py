"""Questions about the objects in a session, which may be aggregates."""

from typing import TypeGuard

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.entity import id_of


def has_hook(instance: object) -> TypeGuard[AggregateRoot]:
    """Return whether an object is an aggregate that overrides ``trigger_data_sync_hook``."""
    return (
        isinstance(instance, AggregateRoot)
        and type(instance).trigger_data_sync_hook is not AggregateRoot.trigger_data_sync_hook
    )


def has_events(instance: object) -> TypeGuard[AggregateRoot]:
    """Return whether an object is an aggregate with unstored events."""
    return isinstance(instance, AggregateRoot) and bool(len(instance.triggered_events))


def describe(aggregate: AggregateRoot) -> str:
    """Name an aggregate in an error message."""
    return f"{aggregate.aggregate_name} {short_repr(id_of(aggregate))}"
