"""Turns the ports in a punq container into the arguments of ``Application.service``."""

import contextlib
import functools
import inspect
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

import attrs
import punq

from pragmatic_ddd.application.inputs.arguments import check_type
from pragmatic_ddd.application.outbox import EagerPoolConfig, EventEncoding, OutboxRelayConfig
from pragmatic_ddd.domain.annotations import signature_of
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import (
    IConfigurationSource,
    IEventManager,
    IEventMetrics,
    IEventSerializer,
    IOutboxStore,
    ITopicResolver,
)
from pragmatic_ddd_app.service_scope import ReservedPortError
from pragmatic_ddd_app.wiring.brokers import TopicsInPorts, broker_class_of, is_broker_config
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry
from pragmatic_ddd_punq.core_services import Registration, registered_classes, registrations_of

type _Options = Mapping[str, Any]  # the constructor checks the type of each

_ARGUMENTS: dict[type, str] = {
    IEventSerializer: "serializer",
    IConfigurationSource: "settings",
    IEventMetrics: "metrics",
    IOutboxStore: "store",
    ITopicResolver: "topic",
}
_EVENT_MANAGER_ARGUMENTS = ("event_manager", "broker")
# What a hand-wired root may register, and what takes its place in an application.
_HAND_WIRED_PARTS: dict[type, str] = {
    EventEncoding: "remove it, register an IEventSerializer, and pass headers=",
    OutboxRelayConfig: "remove it, and use the outbox.* settings",
    EagerPoolConfig: "remove it, and use the outbox.eager.* settings",
}


@contextlib.contextmanager
def options_with_ports(options: _Options, ports: punq.Container) -> Iterator[_Options]:
    """Yield the options, with an argument for each port that the container has.

    If the block has created an application with a built-in event manager, the container no longer
    resolves that port.
    """
    check_type("ports", ports, punq.Container)
    _check_given_once(options, ports)
    _check_registered_as_ports(options, ports)
    event_manager = options.get("event_manager")
    if registration := _registration(ports, IEventManager):
        event_manager = _event_manager_argument(ports, registration)
    is_custom = event_manager is not None and not _is_built_in(event_manager)
    completed = {**options, "container": ports, "event_manager": _configured(ports, event_manager)}
    for port, argument in _ARGUMENTS.items():
        if not _registration(ports, port):
            continue
        if port is ITopicResolver and is_custom:
            completed[argument] = TopicsInPorts(functools.partial(_resolve, ports, port))
        else:
            completed[argument] = _resolve(ports, port)
    _check_parts_are_used(completed, ports)
    yield completed
    if registration and not is_custom:
        # As a singleton, so that register_core_services also reports this error.
        ports.register(IEventManager, factory=_reject_resolution, scope=punq.Scope.singleton)


def _check_given_once(options: _Options, ports: punq.Container) -> None:
    problems = []
    if options.get("container") is not None:
        problems.append("pass either ports or container, not both: ports also provides services")
    alternatives = list(_ARGUMENTS.items())
    alternatives += [(IEventManager, argument) for argument in _EVENT_MANAGER_ARGUMENTS]
    for port, argument in alternatives:
        if options.get(argument) is not None and _registration(ports, port):
            problems.append(
                f"{port.__name__} is in ports, and {argument}= is given too: remove one"
            )
    if problems:
        raise ConfigurationError(problems)


def _check_registered_as_ports(options: _Options, ports: punq.Container) -> None:
    """Reject an adapter that has only its own class as a key, because the default would be used."""
    for port, arguments, is_adapter in (
        (IEventManager, _EVENT_MANAGER_ARGUMENTS, _is_event_manager),
        (IEventSerializer, ("serializer",), _is_serializer),
    ):
        is_argument = any(options.get(argument) is not None for argument in arguments)
        if is_argument or _registration(ports, port):
            continue
        if adapter := next(filter(is_adapter, registered_classes(ports)), None):
            problem = (
                f"ports has {adapter.__name__}, but no {port.__name__}, so the application would "
                f"not use it: call container.register({port.__name__}, ...) with the adapter that "
                "the application should use"
            )
            raise ConfigurationError([problem])


def _check_parts_are_used(completed: _Options, ports: punq.Container) -> None:
    """Reject the parts of a hand-wired root that an application does not read."""
    fixes = dict(_HAND_WIRED_PARTS)
    if completed.get("serializer") is None:
        fixes[EventTypeRegistry] = "also register OrjsonEventSerializer as IEventSerializer"
    if completed["event_manager"] is None:
        for config_class in filter(is_broker_config, registered_classes(ports)):
            fixes[config_class] = "register that broker's class as IEventManager, without broker="
    problems = [
        f"the application would not use the {part.__name__} in ports: {fix}. If only your own code "
        "needs it, pass the container as container=, and each port as its argument"
        for part, fix in fixes.items()
        if _registration(ports, part)
    ]
    if problems:
        raise ConfigurationError(problems)


def _event_manager_argument(ports: punq.Container, registration: Registration) -> object:
    """Return a built-in class, or else a function that returns the container's event manager."""
    # A singleton that has been resolved may already have subscribers, so it counts as an instance.
    if registration.is_created or not _is_built_in(registration.provider):
        return functools.partial(_custom_event_manager, ports, registration)
    if registration.argument_names:
        problem = (
            "the application creates a built-in IEventManager itself, and would ignore the "
            f"arguments of its registration ({', '.join(registration.argument_names)}): remove "
            "them, and use the settings, or register the broker's config object and other ports"
        )
        raise ConfigurationError([problem])
    return registration.provider


def _custom_event_manager(
    ports: punq.Container, registration: Registration, serializer: IEventSerializer
) -> object:
    if registrations_of(ports, IEventManager)[-1].provider is not registration.provider:
        problem = (
            "IEventManager was registered again after Application.service, so this start would "
            "use another event manager: give each event manager its own container"
        )
        raise ConfigurationError([problem])
    scope = ports.child()
    scope.register(IEventSerializer, factory=lambda: serializer)
    # punq injects nothing into a function, and would pass a keyword to a class's dependencies too.
    if isinstance(registration.provider, type) or "serializer" in registration.argument_names:
        return _resolve(scope, IEventManager)
    return _resolve(scope, IEventManager, serializer=serializer)


def _configured(ports: punq.Container, event_manager: object) -> object:
    """Add the registered config object to a broker's class. Return anything else unchanged."""
    broker = broker_class_of(event_manager)
    if broker is None:
        return event_manager
    config_class = broker.adapter.load(broker.adapter.config)
    if not _registration(ports, config_class):
        return broker
    config = _resolve(ports, config_class)
    check_type(f"{config_class.__name__} in ports", config, config_class)
    return attrs.evolve(broker, config=config)


def _registration(ports: punq.Container, service: type) -> Registration | None:
    """Return the program's last registration, and none that the library has made."""
    for registration in reversed(registrations_of(ports, service)):
        if registration.provider is not _reject_resolution and not registration.is_core_default:
            return registration
    return None


def _resolve(ports: punq.Container, port: type, **arguments: object) -> object:
    try:
        return ports.resolve(port, **arguments)
    except punq.MissingDependencyError as error:
        problem = (
            f"cannot create the {port.__name__} in ports: {error}; register what its constructor "
            "takes in the same container"
        )
        raise ConfigurationError([problem]) from error


def _is_built_in(event_manager: object) -> bool:
    return event_manager is InMemoryEventManager or broker_class_of(event_manager) is not None


def _is_event_manager(service: type) -> bool:
    return hasattr(service, "publish_stored")


def _is_serializer(service: type) -> bool:
    # Other serializers, such as a cache's, have methods of the same names.
    deserialize = getattr(service, "deserialize", None)
    return inspect.isfunction(deserialize) and "event_type" in signature_of(deserialize).parameters


def _reject_resolution() -> NoReturn:
    problem = (
        "the application creates its own IEventManager, so one from the container would receive "
        "no events: declare subscribers on a Router, and use app.event_manager to publish without "
        "the outbox"
    )
    raise ReservedPortError([problem])
