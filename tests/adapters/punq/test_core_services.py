import datetime as dt
import threading

import attrs
import punq
import pytest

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
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import (
    IClock,
    IConfigurationSource,
    IEventManager,
    IEventMetrics,
    IEventSerializer,
    IOutboxStore,
    IStoredEventPublisher,
)
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd_local import CountingMetrics, InMemoryEventManager, InMemoryOutboxStore
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_punq import register_core_services
from tests.support.outbox_builders import DEADLINE, push

CORE_SERVICES = [
    IClock,
    IEventMetrics,
    OutboxRelayConfig,
    EagerPoolConfig,
    BrokerHealth,
    EventEncoding,
    OutboxRelay,
    EagerOutboxPublisher,
]


class OrderPaid(DomainEvent, name="shop.order.paid"):
    pass


@attrs.define
class Housekeeping:
    relay: OutboxRelay
    clock: IClock
    metrics: IEventMetrics


def register_ports(container: punq.Container) -> None:
    event_types = EventTypeRegistry(OrderPaid)
    serializer = OrjsonEventSerializer(event_types)
    container.register(IOutboxStore, instance=InMemoryOutboxStore())
    container.register(IEventSerializer, instance=serializer)
    container.register(IEventManager, instance=InMemoryEventManager(serializer))


def a_store() -> InMemoryOutboxStore:
    return InMemoryOutboxStore()


@pytest.fixture
def container() -> punq.Container:
    container = punq.Container()
    register_ports(container)
    register_core_services(container)
    return container


@pytest.mark.parametrize("service", CORE_SERVICES)
def test_every_service_is_a_singleton(container: punq.Container, service: type) -> None:
    assert container.resolve(service) is container.resolve(service)


@pytest.mark.parametrize("service", CORE_SERVICES)
def test_services_are_created_lazily(service: type) -> None:
    container = punq.Container()

    register_core_services(container)
    register_ports(container)

    assert container.resolve(service) is not None


def test_relay_and_eager_publisher_share_their_dependencies(container: punq.Container) -> None:
    relay: OutboxRelay = container.resolve(OutboxRelay)
    eager: EagerOutboxPublisher = container.resolve(EagerOutboxPublisher)

    assert relay.health is eager.health is container.resolve(BrokerHealth)
    assert relay.store is eager.store is container.resolve(IOutboxStore)
    assert relay.publisher is eager.publisher is container.resolve(IEventManager)
    assert relay.config is eager.config is container.resolve(OutboxRelayConfig)
    assert eager.wake_relay == relay.wake


def test_the_parts_work_together(container: punq.Container) -> None:
    events: IEventManager = container.resolve(IEventManager)
    store: IOutboxStore = container.resolve(IOutboxStore)
    eager: EagerOutboxPublisher = container.resolve(EagerOutboxPublisher)
    encoding: EventEncoding = container.resolve(EventEncoding)
    events.start()

    message = encoding.encode(OrderPaid(aggregate_id="o1"), aggregate_type="shop.order")
    push(eager, message)

    assert eager.wait_until_idle(DEADLINE)
    assert store.backlog().pending == 0
    eager.shutdown()
    events.shutdown()


def test_without_settings_the_defaults_are_used(container: punq.Container) -> None:
    assert container.resolve(OutboxRelayConfig) == OutboxRelayConfig()
    assert container.resolve(EagerPoolConfig) == EagerPoolConfig()


@pytest.mark.parametrize("before", [True, False])
def test_configurations_are_read_from_the_settings(*, before: bool) -> None:
    container = punq.Container()
    settings = MappingConfigurationSource(
        {"outbox.poll-interval": "1s", "outbox.eager.workers": "2"}
    )
    if before:
        container.register(IConfigurationSource, instance=settings)
    register_core_services(container)
    if not before:
        container.register(IConfigurationSource, instance=settings)

    assert container.resolve(OutboxRelayConfig).poll_interval == dt.timedelta(seconds=1)
    assert container.resolve(EagerPoolConfig).workers == 2


def test_an_invalid_setting_is_named_when_the_relay_is_resolved(container: punq.Container) -> None:
    settings = MappingConfigurationSource({"outbox.poll-interval": "soon"})
    container.register(IConfigurationSource, instance=settings)

    with pytest.raises(ConfigurationError, match=r"outbox\.poll-interval = 'soon'"):
        container.resolve(OutboxRelay)


def test_a_clock_and_no_op_metrics_are_registered_by_default(
    container: punq.Container,
) -> None:
    assert isinstance(container.resolve(IClock), SystemClock)
    assert isinstance(container.resolve(IEventMetrics), NoMetrics)


@pytest.mark.parametrize("before", [True, False])
def test_the_applications_registrations_take_precedence(*, before: bool) -> None:
    container = punq.Container()
    clock, metrics, config = SettableClock(), CountingMetrics(), OutboxRelayConfig(batch_size=7)

    def register_own() -> None:
        container.register(IClock, instance=clock)
        container.register(IEventMetrics, instance=metrics)
        container.register(OutboxRelayConfig, instance=config)

    register_ports(container)
    if before:
        register_own()
    register_core_services(container)
    if not before:
        register_own()

    assert container.resolve(IClock) is clock
    relay: OutboxRelay = container.resolve(OutboxRelay)
    assert relay.metrics is metrics
    assert relay.config is config


@pytest.mark.parametrize("service", [OutboxRelay, EagerOutboxPublisher])
def test_a_subclass_of_a_sender_needs_no_internal_registration(container, service) -> None:
    @attrs.define(kw_only=True, eq=False)
    class Subclass(service):
        clock: IClock

    container.register(IStoredEventPublisher, instance=container.resolve(IEventManager))
    container.register(service, Subclass)

    assert container.resolve(service).clock is container.resolve(IClock)


def test_ignored_headers_are_reported(caplog) -> None:
    container = punq.Container()
    encoding = EventEncoding(serializer=OrjsonEventSerializer(EventTypeRegistry()))
    container.register(EventEncoding, instance=encoding)

    register_core_services(container, headers=dict)

    assert "ignores headers=" in caplog.text


def test_headers_are_called_for_each_event() -> None:
    container = punq.Container()
    register_ports(container)
    register_core_services(container, headers=lambda: {"tenant": "acme"})

    encoding: EventEncoding = container.resolve(EventEncoding)
    message = encoding.encode(OrderPaid(aggregate_id="o1"), aggregate_type="shop.order")

    assert message.headers == {"tenant": "acme"}


@pytest.mark.parametrize("service", [OutboxRelay, EagerOutboxPublisher, EventEncoding])
def test_all_missing_ports_are_named_at_once(service: type) -> None:
    container = punq.Container()
    register_core_services(container)

    with pytest.raises(ConfigurationError) as caught:
        container.resolve(service)

    assert caught.value.problems == (
        "IOutboxStore is not registered: container.register(IOutboxStore, instance=...)",
        "IEventManager is not registered: container.register(IEventManager, instance=...)",
        "IEventSerializer is not registered: container.register(IEventSerializer, instance=...)",
    )


def test_a_service_resolves_without_unrelated_ports() -> None:
    container = punq.Container()
    container.register(IEventSerializer, instance=OrjsonEventSerializer(EventTypeRegistry()))
    register_core_services(container)

    assert container.resolve(EventEncoding) is not None
    with pytest.raises(ConfigurationError) as caught:
        container.resolve(OutboxRelay)
    assert len(caught.value.problems) == 2


def test_a_transient_port_is_rejected() -> None:
    container = punq.Container()
    register_ports(container)
    container.register(IOutboxStore, a_store)
    register_core_services(container)

    with pytest.raises(ConfigurationError, match=r"IOutboxStore must be a singleton, .* transient"):
        container.resolve(OutboxRelay)

    container.register(IOutboxStore, a_store, scope=punq.Scope.singleton)
    relay: OutboxRelay = container.resolve(OutboxRelay)
    assert relay.store is container.resolve(IOutboxStore)


def test_a_failed_resolution_succeeds_once_the_ports_are_registered() -> None:
    container = punq.Container()
    register_core_services(container)
    with pytest.raises(ConfigurationError):
        container.resolve(OutboxRelay)

    register_ports(container)

    assert container.resolve(OutboxRelay) is container.resolve(OutboxRelay)


@pytest.mark.skipif(not hasattr(punq.Container, "child"), reason="punq 0.7 has no children")
def test_a_child_container_shares_the_services(container: punq.Container) -> None:
    assert container.child().resolve(OutboxRelay) is container.resolve(OutboxRelay)


def test_services_are_injected_by_type_hint(container: punq.Container) -> None:
    container.register(Housekeeping)

    housekeeping: Housekeeping = container.resolve(Housekeeping)

    assert housekeeping.relay is container.resolve(OutboxRelay)


def test_concurrent_resolutions_return_the_same_instance() -> None:
    container = punq.Container()
    register_ports(container)
    register_core_services(container)
    inside, both_inside = threading.Event(), threading.Event()
    found: list[object] = []

    def slow_store() -> InMemoryOutboxStore:
        if inside.is_set():
            both_inside.set()
        inside.set()
        both_inside.wait(0.2)  # times out unless the other thread gets past the lock
        return InMemoryOutboxStore()

    def ask_second() -> None:
        assert inside.wait(DEADLINE.total_seconds())
        found.append(container.resolve(EagerOutboxPublisher))

    container.register(IOutboxStore, slow_store, scope=punq.Scope.singleton)
    thread = threading.Thread(target=ask_second)
    thread.start()
    found.append(container.resolve(EagerOutboxPublisher))
    thread.join(DEADLINE.total_seconds())

    assert len(found) == 2
    assert found[0] is found[1]


def test_two_containers_share_no_services() -> None:
    first, second = punq.Container(), punq.Container()
    for container in (first, second):
        register_ports(container)
        register_core_services(container)

    assert first.resolve(OutboxRelay) is not second.resolve(OutboxRelay)
    assert first.resolve(BrokerHealth) is not second.resolve(BrokerHealth)
