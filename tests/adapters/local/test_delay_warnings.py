"""A hand-wired event manager names a ``DELAYED`` subscriber that may run early."""

import datetime as dt

import pytest

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import Delivery
from pragmatic_ddd_kafka import KafkaConfig, KafkaEventManager
from pragmatic_ddd_local import (
    InMemoryEventManager,
    LocalEventManagerConfig,
    ThreadPoolEventManager,
)
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_rabbitmq import RabbitMqConfig, RabbitMqEventManager
from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager
from pragmatic_ddd_rocketmq import RocketMqConfig, RocketMqEventManager
from tests.support import servers
from tests.support.brokers.topics import only
from tests.support.shops.redis import OrderPaid, a_client, an_event_manager, forget, unique
from tests.support.warning_codes import warning_codes

SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(OrderPaid))
HALF_AN_HOUR = dt.timedelta(minutes=30)
ADDRESSES = {
    "kafka.bootstrap-servers": servers.kafka_bootstrap(),
    "rabbitmq.url": servers.rabbitmq_url(),
    "redis.url": servers.redis_url(),
    "rocketmq.name-server": servers.rocketmq_name_server(),
}


def subscribed(events, handler=lambda _: None):
    events.register_subscriber("cancel-unpaid", OrderPaid, handler, delivery=Delivery.DELAYED)
    events.register_subscriber("prompt", OrderPaid, lambda _: None)
    return events


def thread_pool(delay):
    return ThreadPoolEventManager(SERIALIZER, LocalEventManagerConfig(delay=delay))


def warnings(caplog):
    return [message for message in caplog.messages if "cancel-unpaid" in message]


@pytest.mark.parametrize(
    ("create", "expected"),
    [
        (lambda: thread_pool(HALF_AN_HOUR), "runs early at shutdown"),
        (lambda: thread_pool(dt.timedelta()), "runs immediately"),
        (lambda: InMemoryEventManager(SERIALIZER), "runs immediately"),
    ],
    ids=["thread pool", "thread pool without a delay", "in memory"],
)
def test_in_process_event_managers_warn_at_the_start(create, expected, caplog):
    with subscribed(create()):
        [logged] = warnings(caplog)

    assert expected in logged
    assert warning_codes(caplog) == ["unreliable-delay"]


@pytest.mark.parametrize(
    ("manager_class", "config_class", "key", "value"),
    [
        (KafkaEventManager, KafkaConfig, "kafka.delay", "30min"),
        (RabbitMqEventManager, RabbitMqConfig, "rabbitmq.delay", "30min"),
        (RedisStreamsEventManager, RedisConfig, "redis.delay", "30min"),
        (RocketMqEventManager, RocketMqConfig, "rocketmq.default-delay-level", 16),
    ],
    ids=["kafka", "rabbitmq", "redis", "rocketmq"],
)
def test_each_broker_names_its_own_setting(manager_class, config_class, key, value):
    def limitation_with(settings):
        config = config_class.bind(MappingConfigurationSource(ADDRESSES | settings))
        return manager_class(config, SERIALIZER, only("shop")).delay_limitation

    limitation = limitation_with({"rocketmq-grpc.delay": "30min"})

    assert limitation.effect.startswith("runs immediately")
    assert f"set {key}" in limitation.fix
    assert limitation_with({key: value}) is None


@pytest.mark.service("redis")
def test_a_broker_needs_its_delay_to_start(caplog):
    name = unique("delays")

    with pytest.raises(ConfigurationError, match=r"'cancel-unpaid' .* set redis\.delay"):
        subscribed(an_event_manager(name, consumer_group=name)).start()
    with subscribed(an_event_manager(name, consumer_group=name, delay=HALF_AN_HOUR)):
        assert not warnings(caplog)
    with a_client() as client:
        forget(client, name)


def test_the_shutdown_logs_each_call_that_it_runs_early(caplog):
    handled = []

    with subscribed(thread_pool(HALF_AN_HOUR), handled.append) as events:
        events.publish(OrderPaid(aggregate_id="1"))
        caplog.clear()

    [logged] = warnings(caplog)
    assert handled[0].event_id in logged
    assert "before its delay" in logged
