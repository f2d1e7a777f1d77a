"""The registry that maps stable event names and versions to classes.

Names from the database or a broker are only looked up here. Message content never causes code to be
imported or executed.
"""

import warnings
from collections.abc import Callable
from typing import Any

import attrs

from pragmatic_ddd.application.integration_event import IntegrationEvent
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.domain.callables import check_synchronous
from pragmatic_ddd.domain.events import declared_upcasters, is_unnamed_base, with_named_subclasses
from pragmatic_ddd.errors import EventSerializationError, EventTypeError, UnknownEventTypeError
from pragmatic_ddd_orjson.converter import ValueCodecs
from pragmatic_ddd_orjson.hooks import ConversionError

# Takes the payload of one version, as plain JSON, and returns that of the next one.
Upcaster = Callable[[dict[str, Any]], dict[str, Any]]


class MissingUpcastersError(EventTypeError):
    """Some older versions cannot be read.

    Attributes:
        missing: Each class and version without an upcaster.
    """

    def __init__(self, missing: list[tuple[type[DomainEvent], int]]) -> None:
        super().__init__(missing)
        self.missing = missing

    def __str__(self) -> str:
        names = (f"{event.__qualname__} from version {version}" for event, version in self.missing)
        first_version = self.missing[0][1]
        return (
            f"missing upcasters: {', '.join(names)}: declare each in the class statement, as in "
            f"upcasters={{{first_version}: function}}"
        )


@attrs.define(init=False)
class EventTypeRegistry:
    """The event classes that this process can deserialize. Populate it at startup.

    Args:
        event_types: The initial classes. More can be registered later.

    Attributes:
        codecs: The converter for field values.

    Raises:
        EventTypeError: See ``register``.
    """

    codecs: ValueCodecs
    _types: dict[str, type[DomainEvent]] = attrs.field(factory=dict, init=False)
    _upcasters: dict[tuple[type[DomainEvent], int], Upcaster] = attrs.field(
        factory=dict, init=False
    )

    def __init__(self, *event_types: type[DomainEvent], codecs: ValueCodecs | None = None) -> None:
        self.__attrs_init__(ValueCodecs() if codecs is None else codecs)
        self.register(*event_types)

    @property
    def event_types(self) -> tuple[type[DomainEvent], ...]:
        """The registered classes, in order of registration."""
        return tuple(dict.fromkeys(self._types.values()))

    def register(self, *event_types: type[DomainEvent]) -> None:
        """Register classes under their names and aliases, with the upcasters that they declare.

        Registering a class again has no effect. A base class without a name includes its named
        subclasses.

        Raises:
            EventTypeError: A class has no name, its name or an alias is already in use, or a field
                has an unsupported type. None of the classes was registered.
        """
        added: dict[str, type[DomainEvent]] = {}
        for event_type in with_named_subclasses(map(_event_class, event_types)):
            self._check(event_type)
            for name in (event_type.event_type, *event_type.event_aliases):
                taken = self._types.get(name) or added.get(name)
                if taken is not None and taken is not event_type:
                    raise EventTypeError(
                        f"{event_type.__qualname__}: the name {name!r} is already used by "
                        f"{taken.__qualname__}"
                    )
                added[name] = event_type
        self._types |= added
        for event_type in added.values():
            for version, upcaster in declared_upcasters(event_type).items():
                self._upcasters[event_type, version] = upcaster

    def register_upcaster(
        self, event_type: type[DomainEvent], from_version: int, upcaster: Upcaster
    ) -> None:
        """Register a function that upgrades a payload from one version to the next.

        Prefer the class keyword ``upcasters``, which applies to every registry. Use this method
        for a class that you cannot change.

        A class at version 3 needs upcasters from versions 1 and 2. An upcaster may raise an error
        if payloads of its version can no longer occur.

        Args:
            event_type: A registered event class.
            from_version: The version of the upcaster's input.
            upcaster: Takes the payload as plain JSON, and returns the next version's.

        Raises:
            EventTypeError: The class is not registered, ``from_version`` is not an older version,
                or it already has an upcaster. Nothing was registered.
            TypeError: The upcaster is not synchronous.
        """
        owner = f"{event_type.__qualname__}, from version {from_version}"
        check_synchronous("upcaster", upcaster)
        if event_type not in self._types.values():
            raise EventTypeError(f"upcaster of {owner}: register the class first")
        if not 1 <= from_version < event_type.event_version:
            raise EventTypeError(
                f"upcaster of {owner}: from_version must be at least 1 and below the current "
                f"version, {event_type.event_version}"
            )
        if (event_type, from_version) in self._upcasters:
            raise EventTypeError(f"upcaster of {owner}: already registered")
        self._upcasters[event_type, from_version] = upcaster

    def check_upcasters(self) -> None:
        """Check that every older version of every class can be read.

        Raises:
            EventTypeError: Upcasters are missing. The message lists all of them.
        """
        missing = [
            (event_type, version)
            for event_type in self.event_types
            for version in range(1, event_type.event_version)
            if (event_type, version) not in self._upcasters
        ]
        if missing:
            raise MissingUpcastersError(missing)

    def check_writable(self, event_type: type[DomainEvent]) -> None:
        """Check that events of a class would not be decoded as a different class.

        An ``IntegrationEvent`` exists to read what another class wrote, so it is not a conflict.
        Writing an older version for the upcasters may be deliberate, so that only warns.

        Raises:
            EventSerializationError: Another class is registered under its name and version.
        """
        reader = self._types.get(event_type.event_type, event_type)
        if reader is event_type or issubclass(reader, IntegrationEvent):
            return
        conflict = (
            f"{event_type.__module__}.{event_type.__qualname__} is not registered and would be "
            f"decoded as {reader.__module__}.{reader.__qualname__}, which is registered as "
            f"{event_type.event_type!r}: use that class, or give this one its own name"
        )
        if event_type.event_version == reader.event_version:
            raise EventSerializationError(event_type.event_type, "", conflict)
        if event_type.event_version < reader.event_version:
            warnings.warn(conflict, RuntimeWarning, stacklevel=3)

    def knows(self, event_type: str) -> bool:
        """Return whether a name or alias is registered."""
        return event_type in self._types

    def find(self, event_type: str, event_version: int) -> type[DomainEvent]:
        """Return the class for a name or alias, if it supports the given version.

        Raises:
            UnknownEventTypeError: The name is not registered, or the version is newer.
        """
        found = self._types.get(event_type)
        if found is None or event_version > found.event_version:
            raise UnknownEventTypeError(event_type, event_version)
        return found

    def upcasters(self, event_type: type[DomainEvent], from_version: int) -> list[Upcaster]:
        """Return the upcasters from ``from_version`` to the current version, oldest first.

        Raises:
            KeyError: An upcaster is missing. The key is its class and version.
        """
        versions = range(from_version, event_type.event_version)
        return [self._upcasters[event_type, version] for version in versions]

    def _check(self, event_type: type[DomainEvent]) -> None:
        if not event_type.event_type:
            fix = "list your own classes, or a base class of your own"
            if is_unnamed_base(event_type):
                fix = 'declare it with name="...", or import its named subclasses first'
            raise EventTypeError(f"{event_type.__qualname__} has no name: {fix}")
        try:
            self.codecs.hooks(event_type)
        except ConversionError as error:
            raise EventTypeError(
                f"{event_type.__qualname__}, field {error.path[1:] or '(all)'}: {error.reason}"
            ) from error


def _event_class(candidate: object) -> type[DomainEvent]:
    if not isinstance(candidate, type) or not issubclass(candidate, DomainEvent):
        raise EventTypeError(f"expected a DomainEvent subclass, got {candidate!r}")
    return candidate
