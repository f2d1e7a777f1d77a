import datetime as dt
import inspect
from collections.abc import Callable

import attrs
import pytest

from pragmatic_ddd.application.background.backoff import Backoff
from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import (
    ConfigurableTopicResolver,
    Dispatcher,
    SubscriberRegistry,
)
from pragmatic_ddd.application.inputs.arguments import (
    check_class,
    check_count,
    check_non_blank,
    check_port,
    check_type,
    checked_ids,
    is_callable,
    safe_repr,
)
from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher,
    EagerPoolConfig,
    EventEncoding,
    OutboxRecorder,
    OutboxRelay,
    OutboxRelayConfig,
    OutboxUnitOfWork,
)
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.ports import IClock
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_local import (
    InMemoryEventManager,
    InMemoryOutboxStore,
    InMemoryRepository,
    InMemoryTransactionOperations,
    LocalEventManagerConfig,
    ThreadPoolEventManager,
)
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer

_MAX_MESSAGE_LENGTH = 250


def a_serializer() -> OrjsonEventSerializer:
    return OrjsonEventSerializer(EventTypeRegistry())


@pytest.mark.parametrize("service", [EagerOutboxPublisher, OutboxRelay])
@pytest.mark.parametrize(
    ("name", "value", "problem"),
    [
        (
            "store",
            None,
            "store = None: expected an IOutboxStore; missing backlog, claim, .*reschedule",
        ),
        ("store", InMemoryOutboxStore, "store = <class InMemoryOutboxStore>: expected an instance"),
        (
            "publisher",
            InMemoryOutboxStore(),
            "publisher = <InMemoryOutboxStore object>: expected an IStoredEventPublisher; missing ",
        ),
        ("metrics", print, "metrics = .*: expected an IEventMetrics; missing backlog, "),
        ("config", {"batch_size": 3}, "^config = <dict object>: expected an OutboxRelayConfig$"),
        ("health", None, "^health = None: expected a BrokerHealth$"),
    ],
)
def test_an_argument_that_does_not_implement_its_port_is_rejected(
    service: Callable[..., object], name: str, value: object, problem: str
) -> None:
    given = {"store": InMemoryOutboxStore(), "publisher": ScriptedPublisher()} | {name: value}

    with pytest.raises(TypeError, match=problem):
        service(**given)


@pytest.mark.parametrize(
    ("name", "value", "problem"),
    [
        ("pool", {"workers": 3}, "^pool = <dict object>: expected an EagerPoolConfig$"),
        ("wake_relay", "relay.wake", "^wake_relay = 'relay.wake': expected a function$"),
    ],
)
def test_the_eager_publishers_own_arguments_are_checked_too(
    name: str, value: object, problem: str
) -> None:
    make: Callable[..., object] = EagerOutboxPublisher
    given = {"store": InMemoryOutboxStore(), "publisher": ScriptedPublisher()} | {name: value}

    with pytest.raises(TypeError, match=problem):
        make(**given)


def test_a_relay_passed_as_wake_relay_gets_a_short_error() -> None:
    make: Callable[..., object] = EagerOutboxPublisher
    relay = OutboxRelay(store=InMemoryOutboxStore(), publisher=ScriptedPublisher())

    with pytest.raises(TypeError) as refused:
        make(store=relay.store, publisher=relay.publisher, wake_relay=relay)

    assert str(refused.value) == "wake_relay = <OutboxRelay object>: expected a function"


@pytest.mark.parametrize(
    ("make", "name"),
    [
        (EventEncoding, "serializer"),
        (EventEncoding, "headers"),
        (EventEncoding, "largest_payload_bytes"),
        (OutboxRecorder, "encoding"),
        (OutboxRecorder, "write"),
        (OutboxUnitOfWork, "transactions"),
        (OutboxUnitOfWork, "store"),
        (OutboxUnitOfWork, "encoding"),
        (OutboxUnitOfWork, "repositories"),
        (OutboxUnitOfWork, "eager"),
        (ConfigurableTopicResolver, "source"),
        (ConfigurableTopicResolver, "broker_rule"),
        (Dispatcher, "registry"),
        (Dispatcher, "metrics"),
        (InMemoryEventManager, "serializer"),
        (InMemoryEventManager, "metrics"),
        (InMemoryEventManager, "longest_call"),
        (ThreadPoolEventManager, "serializer"),
        (ThreadPoolEventManager, "config"),
        (ThreadPoolEventManager, "metrics"),
        (InMemoryOutboxStore, "clock"),
        (InMemoryOutboxStore, "transactions"),
        (InMemoryRepository, "aggregate_type"),
        (InMemoryRepository, "transactions"),
        (MappingConfigurationSource, "settings"),
        (Backoff, "base"),
        (Backoff, "cap"),
    ],
)
@pytest.mark.parametrize("wrong", [ValueError(), "a text"])
def test_an_invalid_argument_is_named_at_construction(
    make: Callable[..., object], name: str, wrong: object
) -> None:
    with pytest.raises(TypeError, match=f"^{name} = .*: expected an? ") as refused:
        make(**_parts(make) | {name: wrong})

    assert len(str(refused.value)) < _MAX_MESSAGE_LENGTH


@pytest.mark.parametrize("config", [OutboxRelayConfig, EagerPoolConfig, LocalEventManagerConfig])
def test_a_setting_of_another_type_is_named(config: type[attrs.AttrsInstance]) -> None:
    for field in attrs.fields(config):
        takes_text = isinstance(field.default, str) or field.type == str | None
        text = b"3" if takes_text else "3"
        for wrong in (text, 1.5, 1 if field.type is bool else True):
            with pytest.raises(TypeError, match=rf"^{field.name} = {wrong!r}: expected an? "):
                config(**{field.name: wrong})


def test_bind_requires_a_configuration_source() -> None:
    bind: Callable[..., object] = OutboxRelayConfig.bind

    with pytest.raises(
        TypeError, match=r"^source = None: expected an IConfigurationSource; .* get$"
    ):
        bind(None)


def _eager() -> EagerOutboxPublisher:
    return EagerOutboxPublisher(store=InMemoryOutboxStore(), publisher=ScriptedPublisher())


def _relay() -> OutboxRelay:
    return OutboxRelay(store=InMemoryOutboxStore(), publisher=ScriptedPublisher())


@pytest.mark.parametrize(
    ("call", "name"),
    [
        (_eager().wait_until_idle, "timeout"),
        (_relay().shutdown, "timeout"),
        (ThreadPoolEventManager(a_serializer()).wait_until_idle, "timeout"),
    ],
)
def test_a_number_is_rejected_as_a_duration(call: Callable[..., object], name: str) -> None:
    with pytest.raises(TypeError, match=f"^{name} = 10: expected a timedelta$"):
        call(10)


def test_an_invalid_shutdown_argument_leaves_the_relay_usable() -> None:
    relay = _relay()
    shutdown: Callable[..., object] = relay.shutdown
    with pytest.raises(TypeError):
        shutdown(10)

    relay.start()
    assert relay.shutdown()


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (1, "1"),
        (None, "None"),
        (dt.timedelta(seconds=1), "datetime.timedelta(seconds=1)"),
        (int, "<class int>"),
        ({"password": "secret"}, "<dict object>"),
    ],
)
def test_safe_repr_is_short(value: object, text: str) -> None:
    assert safe_repr(value) == text
    assert len(safe_repr("x" * 1000)) < _MAX_MESSAGE_LENGTH


def test_a_single_string_is_rejected_as_a_list_of_ids() -> None:
    with pytest.raises(TypeError, match=r"message_ids = 'm1': expected a list, such as \['m1'\]"):
        checked_ids("message_ids", "m1")


def test_ids_must_be_strings() -> None:
    ids: object = iter(["m1", "m2"])
    check: Callable[..., object] = checked_ids

    assert check("message_ids", ids) == ["m1", "m2"]
    with pytest.raises(TypeError, match=r"^message_ids\[1\] = 2: expected a str$"):
        check("message_ids", ["m1", 2])
    with pytest.raises(TypeError, match=r"^message_ids = 2: expected an Iterable$"):
        check("message_ids", 2)


def test_a_count_is_a_whole_number_of_at_least_one() -> None:
    check_count("limit", 1)

    for wrong in ("5", 2.0, True, None):
        with pytest.raises(TypeError, match=f"^limit = {wrong!r}: expected an int$"):
            check_count("limit", wrong)
    for too_small in (0, -1):
        with pytest.raises(ValueError, match=f"^limit = {too_small}: must be at least 1$"):
            check_count("limit", too_small)


def test_a_blank_string_is_rejected() -> None:
    check_non_blank("by", "Ada")

    with pytest.raises(TypeError, match=r"^by = None: expected a str$"):
        check_non_blank("by", None)
    for blank in ("", " \t\n"):
        with pytest.raises(ValueError, match=r"^by = .*: must not be blank$"):
            check_non_blank("by", blank)


def test_check_class_requires_a_subclass() -> None:
    check_class("error", ValueError, Exception)

    for wrong in (ValueError(), int, "ValueError"):
        with pytest.raises(TypeError, match=r"^error = .*: expected a subclass of Exception$"):
            check_class("error", wrong, Exception)


class OwnClock:
    def __init__(self, *, is_complete: bool) -> None:
        if is_complete:
            self.now = SettableClock().now


def test_port_checks_consider_the_attributes_of_each_instance() -> None:
    check_port("clock", OwnClock(is_complete=True), IClock)

    with pytest.raises(TypeError, match=r"^clock = <OwnClock object>: expected an IClock; .* now$"):
        check_port("clock", OwnClock(is_complete=False), IClock)


def test_valid_arguments_are_accepted() -> None:
    check_port("clock", SettableClock(), IClock)
    check_type("limit", 3, int)
    assert inspect.isfunction(is_callable())


def _parts(make: Callable[..., object]) -> dict[str, object]:
    """Return valid constructor arguments for a class."""
    transactions = InMemoryTransactionOperations()
    parts = {
        "serializer": a_serializer(),
        "encoding": EventEncoding(serializer=a_serializer()),
        "write": print,
        "transactions": transactions,
        "store": InMemoryOutboxStore(transactions=transactions),
        "repositories": {},
        "source": MappingConfigurationSource({}),
        "registry": SubscriberRegistry(),
        "settings": {},
        "base": dt.timedelta(seconds=1),
        "cap": dt.timedelta(seconds=1),
        "aggregate_type": AggregateRoot,
    }
    return {name: parts[name] for name in inspect.signature(make).parameters if name in parts}
