"""Checks and defaults for the arguments of ``Application``."""

import importlib.util
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine

from pragmatic_ddd._plain_text import forbidden_character_note, short_repr
from pragmatic_ddd.application.configuration import (
    EnvironmentConfigurationSource,
    LayeredConfigurationSource,
    MappingConfigurationSource,
)
from pragmatic_ddd.application.configuration._warnings import MisuseLayer
from pragmatic_ddd.application.inputs.arguments import check_port, check_type, safe_repr
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import ConfigurationError, UnitOfWorkError
from pragmatic_ddd.ports import (
    IConfigurationSource,
    IEventManager,
    IEventSerializer,
    message_headers,
)
from pragmatic_ddd.ports.serialization import IEventTypeCatalogue
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.connections.engine import check_same_database
from pragmatic_ddd_sqlalchemy.deliveries.deduplication import ORIGINAL_ID_HEADER
from pragmatic_ddd_sqlalchemy.sagas.handler import EARLY_HEADER
from pragmatic_ddd_sqlalchemy.timers.firing import TIMER_HEADER

if TYPE_CHECKING:
    from pragmatic_ddd_opentelemetry import Tracing

type EventManagerFactory = Callable[[IEventSerializer], IEventManager]
type EventManagerArgument = IEventManager | type[IEventManager] | EventManagerFactory

ALL_ROLES = ("write", "relay", "consume")
SETTINGS_ARGUMENT = "the settings argument"  # the name of that configuration source
_EXPECTED_EVENTS = "events must be a list of event classes, such as [OrderPaid]"

OWN_HEADERS = frozenset(
    {
        message_headers.AGGREGATE_EPOCH,
        message_headers.ALIASES,
        message_headers.DATA_SCHEMA,
        message_headers.OCCURRED_AT,
        message_headers.OPERATION_CODE,
        message_headers.PREVIOUS_PLACE,
        message_headers.REDRIVEN,
    }
)
_RESERVED_HEADERS = OWN_HEADERS | {EARLY_HEADER, ORIGINAL_ID_HEADER, TIMER_HEADER}
_DEFAULTS = MappingConfigurationSource({"outbox.poll-interval": "1s"})


def sync_engine_of(engine: object) -> sa.Engine:
    """Return an engine, or the ``sync_engine`` of an ``AsyncEngine``."""
    if isinstance(engine, AsyncEngine):
        return engine.sync_engine
    if not isinstance(engine, sa.Engine):
        raise TypeError(  # without the value, which may be a URL with a password
            "engine must be the result of create_engine() or create_async_engine(), got "
            f"{type(engine).__name__}"
        )
    if engine.dialect.is_async:
        raise TypeError(f"engine: {engine.driver} is an async driver, so use create_async_engine()")
    return engine


def check_metadata(metadata: object) -> None:
    """Raise ``TypeError`` for anything but a ``MetaData``, such as a declarative base."""
    if not isinstance(metadata, sa.MetaData):
        raise TypeError(
            f"metadata must be a MetaData, such as Base.metadata, got {safe_repr(metadata)}"
        )


def check_store(store: SqlAlchemyOutboxStore, engine: sa.Engine) -> None:
    """Check that a store reads the database that the engine writes to."""
    check_type("store", store, SqlAlchemyOutboxStore)
    try:
        check_same_database(engine, store.engine)
    except UnitOfWorkError as error:
        raise ConfigurationError([f"store: {error}"]) from None


def checked_events(events: object) -> tuple[type[DomainEvent], ...]:
    """Return the event classes, or raise ``TypeError``."""
    if not isinstance(events, Iterable) or isinstance(events, str):
        raise TypeError(f"{_EXPECTED_EVENTS}, got {safe_repr(events)}")
    found = tuple(events)
    for event in found:
        if not (isinstance(event, type) and issubclass(event, DomainEvent)):
            raise TypeError(f"{_EXPECTED_EVENTS}, got {safe_repr(event)} among them")
    return found


def checked_roles(roles: object, *, has_broker: bool) -> frozenset[str]:
    """Return the roles in a collection or a comma-separated string.

    Raises:
        ConfigurationError: A role is unknown, or the combination cannot deliver events.
    """
    if isinstance(roles, str):
        roles = [role.strip() for role in roles.split(",")]
    names = list(roles) if isinstance(roles, Iterable) else [roles]
    if unknown := [name for name in names if name not in ALL_ROLES]:
        problem = f"roles must be among {', '.join(ALL_ROLES)}, got {unknown[0]!r}"
        raise ConfigurationError([problem])
    if not has_broker and ("relay" in names) != ("consume" in names):
        problem = (
            "roles: without a broker, the relay serves only the subscribers, so a process must "
            "take both relay and consume, or neither"
        )
        raise ConfigurationError([problem])
    # An eager publisher would call the subscribers here too.
    return frozenset(map(str, names) if has_broker or "consume" in names else ())


def checked_propagate(names: object) -> tuple[str, ...]:
    """Return the names of the headers that new events inherit."""
    found = tuple(names) if isinstance(names, Iterable) and not isinstance(names, str) else None
    if found is None or not all(name and message_headers.is_valid_header(name) for name in found):
        raise TypeError(
            f'propagate must be a list of header names, such as ["tenant"], got {safe_repr(names)}'
        )
    if own := sorted(OWN_HEADERS.intersection(found)):
        raise ConfigurationError(
            [f"propagate: remove {own[0]!r}, which describes one message only"]
        )
    return found


def checked_headers(headers: object) -> dict[str, str]:
    """Return a copy of the headers for one event. No error shows a value, which may be a secret."""
    if headers is None:
        return {}
    if not isinstance(headers, Mapping):
        raise TypeError(
            f'headers must be a mapping, such as {{"tenant": "acme"}}, got {type(headers).__name__}'
        )
    printable = f"printable text of at most {message_headers.MAX_HEADER_LENGTH} characters"
    for name, value in headers.items():
        if not name or not message_headers.is_valid_header(name):
            raise ValueError(f"headers: a name must be {printable}, got {safe_repr(name)}")
        if name in _RESERVED_HEADERS:
            raise ValueError(f"headers: remove {short_repr(name)}, which the library sets")
        if not isinstance(value, str):
            raise TypeError(
                f"headers[{short_repr(name)}] must be a string, got {type(value).__name__}: "
                f"{_conversion_advice(value)}"
            )
        if not message_headers.is_valid_header(value):
            raise ValueError(
                f"headers[{short_repr(name)}] must be {printable}, got {len(value)} characters"
                f"{forbidden_character_note(value)}"
            )
    return dict(headers)


def _conversion_advice(value: object) -> str:
    if value is None:
        return "omit a header that has no value"
    if isinstance(value, bytes | bytearray):
        return "decode it"
    return "pass str(...)"


def settings_source(
    given: Mapping[str, object] | IConfigurationSource | None,
) -> IConfigurationSource:
    """Return the settings in order of precedence."""
    if given is None or isinstance(given, Mapping):
        overrides = MappingConfigurationSource(given or {}, name=SETTINGS_ARGUMENT)
        return LayeredConfigurationSource(
            [overrides, EnvironmentConfigurationSource(), _DEFAULTS, MisuseLayer()]
        )
    check_port("settings", given, IConfigurationSource)
    return LayeredConfigurationSource([given, _DEFAULTS, MisuseLayer()])


def tracing_for(*, is_enabled: bool) -> "Tracing | None":
    """Return OpenTelemetry tracing, unless it is disabled or its API is not installed."""
    check_type("tracing", is_enabled, bool)
    # The namespace package may exist without the API.
    if is_enabled and all(map(importlib.util.find_spec, ["opentelemetry", "opentelemetry.trace"])):
        from pragmatic_ddd_opentelemetry import Tracing  # an optional extra

        return Tracing()
    return None


def serializer_for(
    given: IEventSerializer | None, events: Sequence[type[DomainEvent]]
) -> IEventSerializer:
    """Return the given serializer, which must know the events, or an orjson one."""
    if given is None:
        return OrjsonEventSerializer(EventTypeRegistry(*events))
    check_port("serializer", given, IEventSerializer)
    if isinstance(given, IEventTypeCatalogue):
        unknown = [event.__qualname__ for event in events if not given.knows(event.event_type)]
        if unknown:
            problem = f"serializer: register {', '.join(unknown)} with its EventTypeRegistry"
            raise ConfigurationError([problem])
    return given
