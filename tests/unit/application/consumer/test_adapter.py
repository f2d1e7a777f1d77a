"""The mistakes that ``BrokerAdapter`` rejects, and what it reports without a broker."""

import asyncio
import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.consumer import BrokerAdapter, BrokerAdapterConfig
from pragmatic_ddd.testing.event_manager import CONTRACT_EVENTS
from pragmatic_ddd_app import Application
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer

_SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(*CONTRACT_EVENTS))


def an_adapter(config=None, **members):
    def unreachable(self, *arguments):
        raise ConnectionRefusedError("no route to mq://shop:secret@mq.example")

    methods = dict.fromkeys(BrokerAdapter.__abstractmethods__, unreachable)
    return type("Mine", (BrokerAdapter,), methods | members)(_SERIALIZER, config)


def test_a_failed_connection_is_reported_without_its_password():
    (finding,) = an_adapter(config_prefix="mq").diagnose(["shop"])

    assert finding.problem.endswith("ConnectionRefusedError: no route to mq://shop:***@mq.example")


def test_a_coroutine_is_cancelled_after_the_timeout():
    async def connect(self):
        await asyncio.Event().wait()

    config = BrokerAdapterConfig(timeout=dt.timedelta(milliseconds=10))

    (finding,) = an_adapter(config, config_prefix="mq", connect=connect).diagnose(["shop"])

    assert "timeout" in finding.problem.lower()


def test_an_adapter_needs_a_name():
    with pytest.raises(TypeError, match="Mine must set config_prefix"):
        an_adapter()


def test_an_adapters_own_config_is_rejected():
    with pytest.raises(TypeError, match="BrokerAdapterConfig"):
        an_adapter({"partitions": 2}, config_prefix="mq")


def test_an_adapter_that_skips_the_base_constructor_is_told_to_call_it():
    adapter = an_adapter(config_prefix="mq", __init__=lambda self, *arguments: None)

    with pytest.raises(AttributeError, match=r"Mine.__init__ must first call super\(\).__init__"):
        Application.service(
            "shop",
            sa.create_engine("sqlite://"),
            metadata=sa.MetaData(),
            event_manager=lambda serializer: adapter,
            topic="shop",
        ).create_topics()
    with pytest.raises(AttributeError, match="must first call super"):
        adapter.start()


def test_another_missing_attribute_keeps_its_error():
    adapter = an_adapter(config_prefix="mq", url=property(lambda self: self.client))

    with pytest.raises(AttributeError, match=r"has no attribute 'client'$"):
        _ = adapter.url


def test_connection_errors_without_a_comma_are_rejected():
    with pytest.raises(TypeError, match=r"write \(EOFError,\)"):
        an_adapter(config_prefix="mq", connection_errors=EOFError)
