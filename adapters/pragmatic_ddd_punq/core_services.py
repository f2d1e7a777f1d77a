"""Registers the outbox services in a punq container.

For example::

    container = punq.Container()
    container.register(IOutboxStore, instance=SqlAlchemyOutboxStore(engine))
    container.register(IEventManager, instance=events)
    container.register(IEventSerializer, instance=serializer)
    register_core_services(container)

    relay: OutboxRelay = container.resolve(OutboxRelay)
"""

import threading
from collections.abc import Callable, Sequence

import attrs
import punq

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.clock import SystemClock
from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox import (
    BrokerHealth,
    EagerOutboxPublisher,
    EagerPoolConfig,
    EventEncoding,
    OutboxRelay,
    OutboxRelayConfig,
)
from pragmatic_ddd.application.outbox.encoding import HeaderSource
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import (
    IClock,
    IConfigurationSource,
    IEventManager,
    IEventMetrics,
    IEventSerializer,
    IOutboxStore,
)

_misuse = MisuseLog(__name__)


_PORTS = (IOutboxStore, IEventManager, IEventSerializer)


def register_core_services(
    container: punq.Container, *, headers: HeaderSource | None = None
) -> None:
    """Register the outbox services as lazily created singletons.

    This registers ``EventEncoding``, ``OutboxRelayConfig``, ``EagerPoolConfig``, ``BrokerHealth``,
    ``OutboxRelay`` and ``EagerOutboxPublisher``, as well as ``SystemClock`` for ``IClock`` and
    ``NoMetrics`` for ``IEventMetrics``. The eager publisher wakes the relay and shares its
    ``BrokerHealth``. The application's own registrations take precedence, whether they are made
    before or after this call.

    The application must register ``IOutboxStore``, ``IEventManager`` and ``IEventSerializer`` as
    instances or singletons, before or after this call. To read the configs from settings, also
    register an ``IConfigurationSource``.

    This function starts nothing. The application starts the event manager and the relay, and
    shuts down the eager publisher.

    Without punq, create the two senders like this::

        config = OutboxRelayConfig.bind(settings)
        health = BrokerHealth()  # shared, so that both pause when either detects an outage
        relay = OutboxRelay(store=store, publisher=events, config=config, health=health)
        eager = EagerOutboxPublisher(
            store=store, publisher=events, config=config, health=health, wake_relay=relay.wake
        )

    Args:
        container: The application's container.
        headers: Returns extra headers for each stored event, such as correlation ids, trace
            context or a tenant. Ignored if the application registers its own ``EventEncoding``.

    Raises:
        ConfigurationError: Raised when a service is first resolved, not by this call, if a setting
            is invalid or a port is missing or is not a singleton. All such ports are listed.
    """
    core = _CoreServices(container=container, headers=headers)
    factories: dict[type, Callable[[], object]] = {
        IClock: SystemClock,
        IEventMetrics: NoMetrics,
        OutboxRelayConfig: core.relay_config,
        EagerPoolConfig: core.pool_config,
        BrokerHealth: core.health,
        EventEncoding: core.encoding,
        OutboxRelay: core.relay,
        EagerOutboxPublisher: core.eager,
    }
    lock = threading.RLock()
    registrations = _Registrations(container)
    if headers is not None and registrations.has(EventEncoding):
        _misuse.always("ignored-setting").warn(
            "register_core_services() ignores headers= because an EventEncoding is already "
            "registered; pass them to EventEncoding(headers=...) instead"
        )
    for service, factory in factories.items():
        if not registrations.has(service):
            once = _Once(factory, lock)
            container.register(service, factory=once.get, scope=punq.Scope.singleton)


@attrs.frozen(kw_only=True)
class Registration:
    """What a container knows about one registration of a service.

    Attributes:
        provider: The instance, class or function.
        is_singleton: Whether every resolution returns the same object.
        is_created: Whether it is a singleton that has been resolved.
        is_core_default: Whether ``register_core_services`` has made it.
        argument_names: The names of the arguments that were registered with it.
    """

    provider: object
    is_singleton: bool
    is_created: bool
    is_core_default: bool
    argument_names: tuple[str, ...]


def registrations_of(container: punq.Container, service: type) -> list[Registration]:
    """Return a service's registrations, without creating anything. punq uses the last one."""
    # punq has no public way to read them, so its version has an upper bound.
    found = []
    for entry in container.registrations.build_context(service).all_registrations(service):
        # punq wraps an instance in a function of its own.
        is_instance = getattr(entry.builder, "__module__", None) == punq.__name__
        registration = Registration(
            provider=entry.builder() if is_instance else entry.builder,
            is_singleton=entry.scope is punq.Scope.singleton,
            is_created=id(entry) in container._singletons,  # noqa: SLF001
            is_core_default=getattr(entry.builder, "__func__", None) is _Once.get,
            argument_names=tuple(entry.args),
        )
        found.append(registration)
    return found


def registered_classes(container: punq.Container) -> list[type]:
    """Return the classes under which the container or one of its parents has a registration."""
    found = []
    scope = container.registrations._Registry__registrations  # type: ignore[attr-defined]  # noqa: SLF001
    while scope is not None:
        for service, entries in scope.entries.items():
            if entries and isinstance(service, type):  # a failed lookup leaves an empty list
                found.append(service)
        scope = scope.parent
    return found


def registered_provider(container: punq.Container, service: type) -> object | None:
    """Return the instance, class or function that provides a service, without creating anything."""
    registrations = registrations_of(container, service)
    return registrations[-1].provider if registrations else None


@attrs.define(eq=False)
class _Once[ServiceT]:
    """A thread-safe lazy value. punq creates a singleton twice if it is resolved concurrently."""

    factory: Callable[[], ServiceT]
    lock: threading.RLock
    _created: list[ServiceT] = attrs.field(factory=list, init=False)

    def get(self) -> ServiceT:
        with self.lock:
            if not self._created:
                self._created.append(self.factory())
            return self._created[0]


@attrs.frozen
class _CoreServices:
    """Service factories. Dependencies always come from the container, so overrides apply."""

    container: punq.Container
    headers: HeaderSource | None

    def relay_config(self) -> OutboxRelayConfig:
        return OutboxRelayConfig.bind(self._settings())

    def pool_config(self) -> EagerPoolConfig:
        return EagerPoolConfig.bind(self._settings())

    def health(self) -> BrokerHealth:
        return BrokerHealth()

    def encoding(self) -> EventEncoding:
        self._require(IEventSerializer)
        serializer = self.container.resolve(IEventSerializer)
        if self.headers is None:
            return EventEncoding(serializer=serializer)
        return EventEncoding(serializer=serializer, headers=self.headers)

    def relay(self) -> OutboxRelay:
        self._require(IOutboxStore, IEventManager)
        return OutboxRelay(
            store=self.container.resolve(IOutboxStore),
            publisher=self.container.resolve(IEventManager),
            config=self.container.resolve(OutboxRelayConfig),
            health=self.container.resolve(BrokerHealth),
            metrics=self.container.resolve(IEventMetrics),
        )

    def eager(self) -> EagerOutboxPublisher:
        self._require(IOutboxStore, IEventManager)
        return EagerOutboxPublisher(
            store=self.container.resolve(IOutboxStore),
            publisher=self.container.resolve(IEventManager),
            config=self.container.resolve(OutboxRelayConfig),
            pool=self.container.resolve(EagerPoolConfig),
            health=self.container.resolve(BrokerHealth),
            metrics=self.container.resolve(IEventMetrics),
            wake_relay=self.container.resolve(OutboxRelay).wake,
        )

    def _settings(self) -> IConfigurationSource:
        if _Registrations(self.container).has(IConfigurationSource):
            settings: IConfigurationSource = self.container.resolve(IConfigurationSource)
            return settings
        return MappingConfigurationSource({})

    def _require(self, *needed: type) -> None:
        _Registrations(self.container).require(_PORTS, needed=needed)


@attrs.frozen
class _Registrations:
    """Inspects a container's registrations without instantiating any service."""

    container: punq.Container

    def has(self, service: type) -> bool:
        return bool(registrations_of(self.container, service))

    def require(self, ports: Sequence[type], *, needed: Sequence[type]) -> None:
        """Check that the needed ports are registered as singletons.

        Args:
            ports: All ports that the application must register.
            needed: The ports required by the service that is being created.

        Raises:
            ConfigurationError: A needed port is missing or is not a singleton. The error lists
                the problems of all ``ports``.
        """
        problems = {port: problem for port in ports if (problem := self._problem(port)) is not None}
        if any(port in problems for port in needed):
            raise ConfigurationError(list(problems.values()))

    def _problem(self, port: type) -> str | None:
        registrations = registrations_of(self.container, port)
        if not registrations:
            return (
                f"{port.__name__} is not registered: "
                f"container.register({port.__name__}, instance=...)"
            )
        if not registrations[-1].is_singleton:
            return (
                f"{port.__name__} must be a singleton, but is registered as transient: "
                "register an instance, or use scope=punq.Scope.singleton"
            )
        return None
