"""An application reports the ports and broker settings that it ignores, and no others."""

from decimal import Decimal
from pathlib import Path

import punq
import pytest

from pragmatic_ddd.application.configuration import MappingConfigurationSource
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
def test_a_port_that_is_only_in_the_container_is_reported(engine, caplog, port, factory, argument):
    start_and_stop(an_app(engine, container=punq.Container().register(port, factory)))

    assert warning_codes(caplog) == ["ignored-port"]
    assert argument in caplog.text


def test_outbox_settings_that_are_only_in_the_container_are_reported(engine, caplog):
    settings = MappingConfigurationSource({"outbox.grace": "1h"})
    container = punq.Container().register(IConfigurationSource, instance=settings)

    start_and_stop(an_app(engine, container=container))

    assert warning_codes(caplog) == ["ignored-port"]
    assert "settings=" in caplog.text


def test_a_second_serializer_of_the_same_class_is_reported(engine, caplog):
    container = punq.Container().register(IEventSerializer, instance=a_serializer())

    start_and_stop(an_app(engine, container=container, serializer=a_serializer()))

    assert warning_codes(caplog) == ["ignored-port"]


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
        ("ROCKETMQ_NAME_SERVER", {"topic": "shop"}, ["topic-without-broker"]),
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


def with_own_codecs(formatted=Decimal):
    codecs = ValueCodecs(text_formats={formatted: TextFormat(write=str, read=formatted)})
    return OrjsonEventSerializer(EventTypeRegistry(Paid, Shipped, codecs=codecs))


def with_other_codecs():
    return with_own_codecs(Path)


def with_a_subclass_of_the_codecs():
    return OrjsonEventSerializer(EventTypeRegistry(Paid, Shipped, codecs=OwnCodecs()))


@pytest.mark.parametrize(
    ("for_manager", "for_application", "is_reported"),
    [
        (of_another_class, None, True),
        (of_another_class, a_serializer, True),
        (of_another_class, of_another_class, False),
        (with_own_codecs, None, True),
        (with_own_codecs, with_own_codecs, False),
        (with_own_codecs, with_other_codecs, True),
        (with_a_subclass_of_the_codecs, None, True),
        (a_serializer, None, False),
    ],
)
def test_a_serializer_that_only_the_event_manager_has_is_reported(
    engine, caplog, *, for_manager, for_application, is_reported
):
    app = an_app(
        engine,
        event_manager=CustomBroker(for_manager(), topics_with("shop")),
        serializer=for_application and for_application(),
        roles=[],  # a process that only writes is the one that encodes
    )

    start_and_stop(app)

    assert warning_codes(caplog) == (["serializer-not-shared"] if is_reported else [])
