"""The event classes that handlers name, which ``events`` need not repeat."""

import types
import typing
from collections.abc import Iterable, Iterator, Sequence

from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.domain.saga import steps_of
from pragmatic_ddd_app.declarations.known_events import KnownEvents
from pragmatic_ddd_app.declarations.sagas import SagaDeclaration
from pragmatic_ddd_app.declarations.subscription import Subscription
from pragmatic_ddd_app.injection import annotation_of

_CONTAINERS = (typing.Union, types.UnionType, list, Sequence, Iterable)


def unlisted_events(declared: Iterable[object], listed: KnownEvents) -> list[type[DomainEvent]]:
    """Return the named classes that these handlers take, and that match no listed class.

    A base class that has a listed subclass stands for its subclasses, so it is not added.
    """
    return [
        event
        for event in handled_classes(declared, listed)
        if event.event_type and not listed.subclasses_of(event)
    ]


def handled_classes(declared: Iterable[object], listed: KnownEvents) -> list[type[DomainEvent]]:
    """Return the classes that these handlers take, with or without a name."""
    found = [
        event
        for declaration in declared
        for annotation in _annotations(declaration, listed)
        for event in _classes_in(annotation)
    ]
    return list(dict.fromkeys(found))


def _annotations(declaration: object, known: KnownEvents) -> Iterator[object]:
    if isinstance(declaration, Subscription):
        yield declaration.event_type or annotation_of(declaration.handler, 0, known.by_class_name)
    elif isinstance(declaration, SagaDeclaration):
        for name in steps_of(declaration.saga):
            yield annotation_of(getattr(declaration.saga, name), 1, known.by_class_name)


def _classes_in(annotation: object) -> Iterator[type[DomainEvent]]:
    """Yield the event classes in a union or a batch. The subscriber reports anything else."""
    if typing.get_origin(annotation) in _CONTAINERS:
        for argument in typing.get_args(annotation):
            yield from _classes_in(argument)
    elif isinstance(annotation, type) and issubclass(annotation, DomainEvent):
        yield annotation
