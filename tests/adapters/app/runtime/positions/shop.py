"""A topic on Redis, and a service that reads it."""

import uuid

import redis
import sqlalchemy as sa

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd_app import Router
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager
from tests.support import servers
from tests.support.durable.service import Echo, Step, an_app, rows


class Shop:
    """Publishes without an outbox, and builds the consumers."""

    def __init__(self):
        self.topic = f"positions-{uuid.uuid4().hex[:8]}"
        self.group = f"{self.topic}-billing"
        self.handled = []
        self.client = redis.Redis.from_url(servers.redis_url())

    def publish(self, labels, kind=Step):
        source = MappingConfigurationSource({"event.topic.default": self.topic})
        with RedisStreamsEventManager(
            RedisConfig(url=servers.redis_url()),
            OrjsonEventSerializer(EventTypeRegistry(Step, Echo)),
            ConfigurableTopicResolver(source),
        ) as publisher:
            publisher.publish_all([kind(aggregate_id="a", label=label) for label in labels.split()])

    def consumer(self, engine, start=None, settings=None, **arguments):
        router = Router()
        subscribe = router.subscriber("billing", event_type=Step, topic=self.topic, start=start)
        subscribe(lambda event: self.handled.append(event.label))
        defaults = {
            "events": [],
            "routers": [router],
            "broker": servers.redis_url(),
            "topic": f"{self.topic}-invoices",
            "group": self.group,
        }
        return an_app(engine, settings, **(defaults | arguments))

    def close(self):
        for key in self.client.scan_iter(f"*{self.topic}*"):
            self.client.delete(key)
        self.client.close()


def offsets(engine):
    query = "SELECT next_offset FROM durable_position WHERE partition_name <> ''"
    return [offset for (offset,) in rows(engine, query)]


def execute(engine, *statements):
    with engine.begin() as connection:
        for statement in statements:
            connection.execute(sa.text(statement))
