"""An application rejects the ports that it would ignore, and reports such broker settings."""

from decimal import Decimal

import punq
import pytest

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import (
    IConfigurationSource,
    IEventManager,
    IEventMetrics,
    IEventSerializer,
    IOutboxStore,
)
from pragmatic_ddd_local import CountingMetrics, InMemoryEventManager, InMemoryOutboxStore
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer, TextFormat, ValueCodecs
from pragmatic_ddd_punq import register_core_services
from tests.adapters.app.shop import Paid, Shipped, an_app, database
from tests.support.custom_broker import CustomBroker, topics_with
from tests.support.warning_codes import warning_codes


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


def a_serializer():
    return OrjsonEventSerializer(EventTypeRegistry(Paid, Shipped))


def start_and_stop(app):
    app.subscriber("packing", event_type=Paid)(lambda _: None)
    with app:
        pass


@pytest.mark.parametrize(
    ("port", "factory", "argument"),
    [
        (IEventSerializer, a_serializer, "serializer="),
        (IOutboxStore, InMemoryOutboxStore, "store="),
        (IEventMetrics, CountingMetrics, "metrics="),
        (IEventManager, InMemoryEventManager, "event_manager="),
    ],
)
def test_a_port_that_is_only_in_the_container_is_rejected(engine, port, factory, argument):
    with pytest.raises(ConfigurationError, match=f"{port.__name__} .* {argument}"):
        an_app(engine, container=punq.Container().register(port, factory))


def test_outbox_settings_that_are_only_in_the_container_are_rejected(engine):
    settings = MappingConfigurationSource({"outbox.grace": "1h"})
    container = punq.Container().register(IConfigurationSource, instance=settings)

    with pytest.raises(ConfigurationError, match="settings="):
        an_app(engine, container=container, settings=None)


@pytest.mark.parametrize(
    ("port", "adapter", "arguments"),
    [
        (IEventSerializer, a_serializer(), {"serializer": a_serializer()}),
        (IEventMetrics, CountingMetrics(), {"metrics": CountingMetrics()}),
        (
            IConfigurationSource,
            MappingConfigurationSource({"outbox.grace": "1h"}),
            {"settings": {}},
        ),
        (
            IEventManager,
            InMemoryEventManager(a_serializer()),
            {"event_manager": InMemoryEventManager},
        ),
    ],
)
def test_a_shared_container_may_have_another_adapter_than_the_argument(
    engine, caplog, port, adapter, arguments
):
    container = punq.Container().register(port, instance=adapter)

    start_and_stop(an_app(engine, container=container, **arguments))

    assert warning_codes(caplog) == []


def test_a_topic_that_a_custom_event_manager_would_ignore_is_rejected(engine):
    manager = CustomBroker(a_serializer(), topics_with("shop"))

    with pytest.raises(ConfigurationError, match="topic has no effect"):
        an_app(engine, event_manager=manager, topic="orders")


@pytest.mark.parametrize("scope", punq.Scope)
def test_ports_in_use_and_the_services_own_settings_are_not_reported(engine, caplog, scope):
    container = punq.Container().register(IEventSerializer, a_serializer, scope=scope)
    container.register(IConfigurationSource, instance=MappingConfigurationSource({"vat": 19}))
    register_core_services(container)
    app = an_app(engine, container=container, serializer=container.resolve(IEventSerializer))
    container.register(IOutboxStore, instance=app.store)
    container.register(IEventManager, lambda: app.event_manager)

    start_and_stop(app)

    assert warning_codes(caplog) == []


@pytest.mark.parametrize("scope", punq.Scope)
def test_the_check_calls_no_factory(engine, caplog, scope):
    calls = []
    container = punq.Container()
    for port in (IEventSerializer, IOutboxStore, IEventMetrics, IConfigurationSource):
        container.register(port, lambda: calls.append("created"), scope=scope)

    start_and_stop(an_app(engine, container=container, serializer=a_serializer()))

    assert calls == []
    assert warning_codes(caplog) == []


@pytest.mark.parametrize(
    ("variable", "arguments", "expected"),
    [
        ("ROCKETMQ_NAME_SERVER", {}, ["ignored-setting"]),
        ("EVENT_TOPIC_DEFAULT", {}, ["ignored-setting"]),
        ("REDIS_URL", {}, []),
        ("REDIS_URL", {"settings": {"redis.url": "redis://broker"}}, ["ignored-setting"]),
        ("ROCKETMQ_NAME_SERVER", {"roles": []}, []),
        ("ROCKETMQ_NAME_SERVER", {"event_manager": InMemoryEventManager}, []),
        ("ROCKETMQ_NAME_SERVER", {"event_manager": InMemoryEventManager, "topic": "shop"}, []),
    ],
)
def test_broker_settings_need_a_broker(
    engine, caplog, monkeypatch, *, variable, arguments, expected
):
    monkeypatch.setenv(variable, "unused")

    start_and_stop(an_app(engine, **arguments))

    assert warning_codes(caplog) == expected


class OwnSerializer(OrjsonEventSerializer):
    pass


def of_another_class():
    return OwnSerializer(EventTypeRegistry(Paid, Shipped))


class OwnCodecs(ValueCodecs):
    pass


def with_own_codecs():
    codecs = ValueCodecs(text_formats={Decimal: TextFormat(write=str, read=Decimal)})
    return OrjsonEventSerializer(EventTypeRegistry(Paid, Shipped, codecs=codecs))


def with_a_subclass_of_the_codecs():
    return OrjsonEventSerializer(EventTypeRegistry(Paid, Shipped, codecs=OwnCodecs()))


own_serializers = pytest.mark.parametrize(
    "own", [of_another_class, with_own_codecs, with_a_subclass_of_the_codecs]
)


@own_serializers
def test_a_serializer_that_only_the_event_manager_has_is_rejected(engine, own):
    manager = CustomBroker(own(), topics_with("shop"))

    with pytest.raises(ConfigurationError, match=r"only the event manager has .* serializer="):
        an_app(engine, event_manager=manager, roles=[])  # a process that only writes encodes too


@own_serializers
@pytest.mark.parametrize("is_shared", [True, False])
def test_an_explicit_serializer_is_used_whatever_the_event_manager_has(engine, own, is_shared):
    manager = CustomBroker(own(), topics_with("shop"))
    serializer = manager.serializer if is_shared else a_serializer()

    app = an_app(engine, event_manager=manager, serializer=serializer)

    assert app.outbox.encoding.serializer is serializer


def test_the_event_manager_may_have_its_own_default_serializer(engine, caplog):
    manager = CustomBroker(a_serializer(), topics_with("shop"))

    start_and_stop(an_app(engine, event_manager=manager, roles=[]))

    assert warning_codes(caplog) == []
