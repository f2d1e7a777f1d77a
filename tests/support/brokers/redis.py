"""Redis Streams."""

from types import MappingProxyType

from pragmatic_ddd.ports import IEventManager, IEventMetrics, IEventSerializer
from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager
from tests.support import servers
from tests.support.brokers.broker import Broker, Lane
from tests.support.brokers.topics import only

_PARTITIONS = 8


class Redis(Broker):
    name = "redis"
    services = ("redis",)
    victim = "redis"
    url = servers.redis_url()
    manager = RedisStreamsEventManager
    config = RedisConfig
    address = MappingProxyType({"redis.url": url})
    settings = MappingProxyType({"redis.lease": "2s", "redis.partitions": 2})
    one_attempt = MappingProxyType({"redis.max-attempts": 1})

    def create_topic(self, topic: str) -> None:
        """Do nothing: a stream begins with its first entry."""

    def events(
        self, lane: Lane, serializer: IEventSerializer, metrics: IEventMetrics
    ) -> IEventManager:
        config = RedisConfig(
            url=servers.redis_url(), consumer_group=lane.group, partitions=_PARTITIONS
        )
        return RedisStreamsEventManager(config, serializer, only(lane.topic), metrics=metrics)


BROKER = Redis()
