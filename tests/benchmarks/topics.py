"""Temporary topics and consumer groups, and event managers with default consumer settings."""

import secrets
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.ports import IEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests import servers
from tests.acceptance.brokers.broker import Lane
from tests.acceptance.brokers.catalogue import broker
from tests.acceptance.brokers.topics import group_of, only
from tests.benchmarks.orders import OrderChanged

SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(OrderChanged))


@contextmanager
def bench_topic(name: str) -> Iterator[Lane]:
    """Create a topic and a group on the named broker."""
    topic = f"bench-{secrets.token_hex(6)}"
    group = group_of(topic)
    broker(name).create_topic(topic)
    broker(name).create_group(group)
    with tempfile.TemporaryDirectory() as folder:
        try:
            yield Lane(topic=topic, group=group, folder=folder)
        finally:
            _free_memory(name, topic, group)


def event_manager(name: str, lane: Lane) -> IEventManager:
    if name != "redis":
        return broker(name).events(lane, SERIALIZER, NoMetrics())
    # The acceptance tests use eight streams; the default is one.
    from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager

    config = RedisConfig(url=servers.redis_url(), consumer_group=lane.group)
    return RedisStreamsEventManager(config, SERIALIZER, only(lane.topic))


def _free_memory(name: str, topic: str, group: str) -> None:
    if name == "redis":
        import redis

        with redis.Redis.from_url(servers.redis_url()) as client:
            client.delete(topic)
    elif name == "rabbitmq":
        from tests.benchmarks.handwritten_rabbitmq import connected

        with connected() as connection:
            channel = connection.channel()
            for each in (topic, group, f"{group}-dead-letter"):
                channel.queue_delete(each)
                channel.exchange_delete(each)
