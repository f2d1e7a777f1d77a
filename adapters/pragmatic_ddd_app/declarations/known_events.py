"""The event classes of an application, indexed so that a declaration need not search them all."""

import functools
from collections.abc import Mapping, Sequence

from pragmatic_ddd.domain import DomainEvent


class KnownEvents(tuple[type[DomainEvent], ...]):  # noqa: SLOT001  # it caches its indexes
    """The classes in the order in which they were listed."""

    @functools.cached_property
    def by_class_name(self) -> Mapping[str, type[DomainEvent]]:
        """The classes by the name that an annotation would use."""
        return {event.__name__: event for event in self}

    def subclasses_of(self, base: type[DomainEvent]) -> Sequence[type[DomainEvent]]:
        """Return the classes that derive from ``base``, including itself."""
        if type(base) is not type:  # a metaclass, such as ABCMeta, can have virtual subclasses
            return [event for event in self if issubclass(event, base)]
        return self._by_base.get(base, ())

    @functools.cached_property
    def _by_base(self) -> Mapping[type, Sequence[type[DomainEvent]]]:
        by_base: dict[type, list[type[DomainEvent]]] = {}
        for event in self:
            for base in event.__mro__:
                by_base.setdefault(base, []).append(event)
        return by_base
