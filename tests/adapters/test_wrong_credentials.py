"""A consumer whose login is rejected fails to start, or logs an error if it may start offline."""

import logging

import pytest

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_rabbitmq import TopologyMode
from tests.support import servers
from tests.support.shops import kafka, rabbitmq, redis

pytestmark = pytest.mark.parametrize(
    "broker",
    [
        pytest.param(name, marks=pytest.mark.service(name))
        for name in ("kafka", "rabbitmq", "redis")
    ],
)

REASONS = {"kafka": "Authentication failed", "rabbitmq": "ACCESS_REFUSED", "redis": "password"}


def a_consumer(broker, *, check):
    if broker == "kafka":
        user = kafka.as_user("test", "hush", at=servers.kafka_sasl_bootstrap())
        shop, settings = kafka, {**user, "check_at_start": check}
    elif broker == "rabbitmq":
        url = servers.rabbitmq_url().replace("guest:guest", "guest:hush")
        topology = TopologyMode.DECLARE if check else TopologyMode.TRUST
        shop, settings = rabbitmq, {"url": url, "topology": topology}
    else:
        user = {"username": "restricted", "password": "hush"}
        shop, settings = redis, {**user, "check_at_start": check}
    events = shop.an_event_manager("unused", consumer_group="unused-group", **settings)
    events.register_subscriber("stock", shop.OrderPaid, print)
    return events


def test_a_checked_start_raises_with_the_reason(broker):
    with pytest.raises(InfrastructureError, match=REASONS[broker]) as caught:
        a_consumer(broker, check=True).start()

    assert "hush" not in str(caught.value)


def test_an_unchecked_start_logs_an_error(broker, caplog):
    def errors():
        return " ".join(text for _, level, text in caplog.record_tuples if level == logging.ERROR)

    with a_consumer(broker, check=False):
        kafka.eventually(lambda: REASONS[broker] in errors(), lambda: caplog.text)

    assert "check the credentials" in errors()
    assert "hush" not in caplog.text
