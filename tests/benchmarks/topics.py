"""Temporary topics and consumer groups, and event managers with default settings."""

import secrets
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import attrs

from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.ports import IEventManager, OutboxMessage, message_headers
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_rocketmq import RocketMqConfig, RocketMqEventManager
from tests.support import servers
from tests.support.brokers.broker import Lane
from tests.support.brokers.catalogue import broker
from tests.support.brokers.topics import group_of, only
from tests.support.costs.orders import OrderChanged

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
    if name == "rocketmq":
        # The shared event manager of the tests uses the native sender.
        config = RocketMqConfig(
            name_server=servers.rocketmq_name_server(), consumer_group=lane.group
        )
        return RocketMqEventManager(config, SERIALIZER, only(lane.topic))
    if name != "redis":
        return broker(name).events(lane, SERIALIZER, NoMetrics())
    # The acceptance tests use eight streams; the default is one.
    from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager

    config = RedisConfig(url=servers.redis_url(), consumer_group=lane.group)
    return RedisStreamsEventManager(config, SERIALIZER, only(lane.topic))


def stored_message(aggregate_id: str, step: int) -> OutboxMessage:
    """Return an event as the outbox stores it, with its sequence position."""
    event = OrderChanged(aggregate_id=aggregate_id, step=step, aggregate_version=step)
    message = EventEncoding(serializer=SERIALIZER).encode(event, aggregate_type="bench.order")
    previous = {message_headers.PREVIOUS_PLACE: f"{step - 1}.0"}
    return attrs.evolve(message, aggregate_version=step, headers={**message.headers, **previous})


def publish(events: IEventManager, messages: Sequence[OutboxMessage]) -> None:
    """Publish messages of different aggregates concurrently."""
    width = events.side_by_side
    if not hasattr(events, "publish_many"):
        with ThreadPoolExecutor(width) as threads:
            list(threads.map(events.publish_stored, messages))
        return
    for start in range(0, len(messages), width):
        for result in events.publish_many(messages[start : start + width]):
            if isinstance(result, Exception):
                raise result


def _free_memory(name: str, topic: str, group: str) -> None:
    if name == "redis":
        import redis

        with redis.Redis.from_url(servers.redis_url()) as client:
            client.delete(topic)
    elif name == "rabbitmq":
        from tests.benchmarks.handwritten_rabbitmq import connected

        with connected() as connection:
            channel = connection.channel()
            for queue_or_exchange in (topic, group, f"{group}-dead-letter"):
                channel.queue_delete(queue_or_exchange)
                channel.exchange_delete(queue_or_exchange)
