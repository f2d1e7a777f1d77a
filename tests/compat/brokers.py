"""Each broker through a plain client, and through its event manager.

A message is a dict of text: ``body``, ``headers``, and whatever else the broker routes by.
"""

import enum
import functools
import logging
import secrets
import time
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.errors import EventPublishError
from tests.compat.sample import SERIALIZER, Billed
from tests.services import admin, remoting
from tests.services.rocketmq import broker_port
from tests.services.rocketmq_messages import stored_messages
from tests.support import servers, waiting

_TIMEOUT_SECONDS = 90


eventually = functools.partial(waiting.eventually, seconds=_TIMEOUT_SECONDS)


class Broker(ExitStack):
    """A topic and a consumer group with unique names. One failure dead-letters an event."""

    def __init__(self):
        super().__init__()
        self.topic = f"compat-{secrets.token_hex(6)}"
        self.group = f"{self.topic}-group"
        self.dead_letters = f"{self.group}-dead-letter"
        self.connect()

    def start(self, handler=None, *, topic=None, group=None, **settings: object):
        """Return a started event manager, which consumes if there is a handler."""
        source = MappingConfigurationSource({"event.topic.default": topic or self.topic})
        if handler is not None:
            settings["consumer_group"] = group or self.group
            self.create_group(group or self.group)
        manager = self.manager(ConfigurableTopicResolver(source), settings)
        if handler is not None:
            manager.register_subscriber("billing", Billed, handler)
        return self.enter_context(manager)

    def create_group(self, group):
        """Create what the event manager does not create itself."""

    def redrive(self, handler):
        """Deliver the dead letters again, as the broker's guide describes."""
        self.start(handler, topic=self.dead_letters, group=f"{self.group}-repair")


class Kafka(Broker):
    def connect(self):
        from tests.support.shops.kafka import Topics

        self.topics = Topics(servers.kafka_bootstrap())
        self.topics.create(self.topic, partitions=1)

    def create_group(self, group):
        self.topics.create(f"{group}-dead-letter", partitions=1)

    def manager(self, topics, settings):
        from pragmatic_ddd_kafka import KafkaConfig, KafkaEventManager

        config = KafkaConfig(bootstrap_servers=self.topics.servers, max_attempts=1, **settings)
        return KafkaEventManager(config, SERIALIZER, topics)

    def send(self, message):
        from confluent_kafka import Producer

        producer = Producer({"bootstrap.servers": self.topics.servers})
        producer.produce(
            self.topic, message["body"], message.get("key"), headers=message["headers"]
        )
        assert producer.flush(_TIMEOUT_SECONDS) == 0

    def read(self, topic):
        return [
            {
                "key": (record.key() or b"").decode(),
                "headers": {name: value.decode() for name, value in record.headers()},
                "body": record.value().decode(),
            }
            for record in self.topics.read(topic)
        ]


class RabbitMq(Broker):
    def connect(self):
        import amqp

        url = urlsplit(servers.rabbitmq_url())
        connection = amqp.Connection(
            f"{url.hostname}:{url.port}", url.username, url.password, confirm_publish=True
        )
        self.channel = self.enter_context(connection).channel()
        self.channel.exchange_declare(self.topic, "topic", durable=True, auto_delete=False)
        self.channel.queue_declare(self.topic, durable=True, auto_delete=False)
        self.channel.queue_bind(self.topic, self.topic, "#")
        for name in (
            self.topic,
            self.group,
            self.dead_letters,
            f"{self.group}-1",
            f"{self.group}-2",
        ):
            self.callback(self.channel.queue_delete, name)
            self.callback(self.channel.exchange_delete, name)
        self.taken = {}

    def manager(self, topics, settings):
        from pragmatic_ddd_rabbitmq import RabbitMqConfig, RabbitMqEventManager

        config = RabbitMqConfig(url=servers.rabbitmq_url(), max_attempts=1, **settings)
        return RabbitMqEventManager(config, SERIALIZER, topics)

    def send(self, message, exchange=None):
        import amqp

        content = amqp.Message(
            message["body"].encode(),
            application_headers=message["headers"],
            **message.get("properties", {}),
        )
        key = message.get("key", Billed.event_type)
        self.channel.basic_publish(content, exchange or self.topic, key)

    def read(self, topic):
        taken = self.taken.setdefault(topic, [])
        while message := self.channel.basic_get(topic, no_ack=True):
            taken.append(
                {
                    "key": message.delivery_info["routing_key"],
                    "headers": message.properties.pop("application_headers"),
                    "properties": message.properties,
                    "body": message.body.decode(),
                }
            )
        return taken

    def redrive(self, handler):
        for message in self.read(self.dead_letters):
            self.send(message, self.group)


class Redis(Broker):
    def connect(self):
        import redis

        client = redis.Redis.from_url(servers.redis_url(), decode_responses=True)
        self.client = self.enter_context(client)
        self.callback(lambda: client.delete(self.topic, *client.keys(f"*{self.topic}*")))

    def manager(self, topics, settings):
        from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager

        config = RedisConfig(url=servers.redis_url(), max_attempts=1, **settings)
        return RedisStreamsEventManager(config, SERIALIZER, topics)

    def send(self, message):
        self.client.xadd(self.topic, {**message["headers"], "data": message["body"]})

    def read(self, topic):
        return [
            {"body": fields.pop("data"), "headers": fields}
            for _, fields in self.client.xrange(topic)
        ]


class _Request(enum.IntEnum):
    SEND_MESSAGE = 10


class RocketMq(Broker):
    def connect(self):
        admin.create_topic(self.topic, 1, message_type=admin.MessageType.FIFO)

    def create_group(self, group):
        admin.create_consumer_group(group, orderly=True)
        admin.create_topic(f"{group}-dead-letter", 1, message_type=admin.MessageType.FIFO)

    def manager(self, topics, settings):
        from pragmatic_ddd_rocketmq import RocketMqEventManager
        from tests.support.shops.rocketmq import a_config

        return RocketMqEventManager(a_config(max_reconsume_times=0, **settings), SERIALIZER, topics)

    def send(self, message):
        properties = {"UNIQ_KEY": secrets.token_hex(16).upper(), **message["headers"]}
        fields = {
            "producerGroup": "compat",
            "topic": self.topic,
            "defaultTopic": "TBW102",
            "defaultTopicQueueNums": "1",
            "queueId": "0",
            "sysFlag": "0",
            "flag": "0",
            "bornTimestamp": str(time.time_ns() // 1_000_000),
            "properties": "".join(f"{name}\x01{value}\x02" for name, value in properties.items()),
        }
        remoting.request(broker_port(), _Request.SEND_MESSAGE, fields, message["body"].encode())

    def read(self, topic):
        ours = ("ce_", "dead_letter_", "KEYS", "TAGS", "__SHARDINGKEY")
        return [
            {
                "headers": {
                    name: value
                    for name, value in sorted(message.properties.items())
                    if name.startswith(ours)
                },
                "body": message.body.decode(),
            }
            for message in stored_messages(topic)
        ]


class RocketMqGrpc(RocketMq):
    def manager(self, topics, settings):
        from pragmatic_ddd_rocketmq_grpc import RocketMqGrpcEventManager
        from tests.support.shops.rocketmq_grpc import a_config

        config = a_config(max_reconsume_times=0, **settings)
        return RocketMqGrpcEventManager(config, SERIALIZER, topics)


BROKERS = {
    "kafka": Kafka,
    "rabbitmq": RabbitMq,
    "redis": Redis,
    "rocketmq": RocketMq,
    "rocketmq-grpc": RocketMqGrpc,
}
# The gRPC client has its own environment: see tests/adapters/rocketmq_grpc/test_wire.py.
MAIN_BROKERS = [
    pytest.param(name, marks=pytest.mark.service(name))
    for name in BROKERS
    if name != "rocketmq-grpc"
]


def publish(manager, messages):
    """Publish with retries, as a relay does: a first send can time out on a busy machine."""

    def is_confirmed(message):
        try:
            manager.publish_stored(message)
        except EventPublishError:
            logging.getLogger(__name__).exception("publishing failed")
            return False
        return True

    for message in messages:
        eventually(functools.partial(is_confirmed, message))
