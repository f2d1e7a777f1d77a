"""Selects a broker by URL. Only that broker's client needs to be installed.

kafka://127.0.0.1:29092                        rocketmq://127.0.0.1:9876
amqp://guest:guest@127.0.0.1:25679/            rocketmq+grpc://127.0.0.1:8081
redis://127.0.0.1:63799/0
"""

import sys
from collections.abc import Callable
from typing import NoReturn

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import IEventManager, IEventSerializer, ITopicResolver

Factory = Callable[[str, str | None, IEventSerializer, ITopicResolver], IEventManager]


def over_broker(
    url: str, group: str | None, serializer: IEventSerializer, topics: ITopicResolver
) -> IEventManager:
    """Create an event manager for the broker URL, without starting it.

    Args:
        url: Scheme and address. May contain a password.
        group: The consumer group, or ``None`` for a process that only publishes.
        serializer: Serializes and deserializes events.
        topics: Maps events to topics.

    Raises:
        ConfigurationError: The URL scheme is missing or unsupported.
    """
    scheme, separator, address = url.partition("://")
    factory = _FACTORIES.get(scheme)
    if factory is None or not separator:
        # Without a separator, `scheme` is the whole URL and may contain a password.
        found = repr(scheme + separator) if separator else "no scheme"
        raise ConfigurationError(
            [f"shop.broker-url: expected one of {'://, '.join(_FACTORIES)}://, got {found}"]
        )
    return factory(url if scheme in _FULL_URL_SCHEMES else address, group, serializer, topics)


def leave(url: str) -> NoReturn:
    """Exit a consumer process. The native RocketMQ client requires ``leave_process``."""
    if url.startswith("rocketmq://"):
        from pragmatic_ddd_rocketmq import leave_process  # noqa: PLC0415

        leave_process()
    sys.exit()


def _kafka(
    servers: str, group: str | None, serializer: IEventSerializer, topics: ITopicResolver
) -> IEventManager:
    from pragmatic_ddd_kafka import KafkaConfig, KafkaEventManager  # noqa: PLC0415

    config = KafkaConfig(bootstrap_servers=servers, consumer_group=group)
    return KafkaEventManager(config, serializer, topics)


def _rabbitmq(
    url: str, group: str | None, serializer: IEventSerializer, topics: ITopicResolver
) -> IEventManager:
    from pragmatic_ddd_rabbitmq import RabbitMqConfig, RabbitMqEventManager  # noqa: PLC0415

    config = RabbitMqConfig(url=url, consumer_group=group)
    return RabbitMqEventManager(config, serializer, topics)


def _redis(
    url: str, group: str | None, serializer: IEventSerializer, topics: ITopicResolver
) -> IEventManager:
    from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager  # noqa: PLC0415

    config = RedisConfig(url=url, consumer_group=group)
    return RedisStreamsEventManager(config, serializer, topics)


def _rocketmq(
    name_server: str, group: str | None, serializer: IEventSerializer, topics: ITopicResolver
) -> IEventManager:
    from pragmatic_ddd_rocketmq import RocketMqConfig, RocketMqEventManager  # noqa: PLC0415

    config = RocketMqConfig(name_server=name_server, consumer_group=group)
    return RocketMqEventManager(config, serializer, topics)


def _rocketmq_grpc(
    endpoints: str, group: str | None, serializer: IEventSerializer, topics: ITopicResolver
) -> IEventManager:
    from pragmatic_ddd_rocketmq_grpc import (  # noqa: PLC0415
        RocketMqGrpcConfig,
        RocketMqGrpcEventManager,
    )

    config = RocketMqGrpcConfig(endpoints=endpoints, consumer_group=group)
    return RocketMqGrpcEventManager(config, serializer, topics)


_FACTORIES: dict[str, Factory] = {
    "kafka": _kafka,
    "amqp": _rabbitmq,
    "amqps": _rabbitmq,
    "redis": _redis,
    "rediss": _redis,
    "rocketmq": _rocketmq,
    "rocketmq+grpc": _rocketmq_grpc,
}
_FULL_URL_SCHEMES = ("amqp", "amqps", "redis", "rediss")  # these adapters parse the URL
