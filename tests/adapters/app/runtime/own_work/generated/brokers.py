"""A topic on each real broker, which can lose its messages."""

import contextlib

import amqp
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from pragmatic_ddd_rabbitmq.broker_address import BrokerAddress
from tests.services import admin, remoting
from tests.support import servers
from tests.support.shops.kafka import Topics
from tests.support.shops.redis import a_client, forget, unique

_PARTITIONS = 2
_DELETE_TOPIC_IN_BROKER = 215


class Topic(contextlib.ExitStack):
    """Without a broker, nothing can be lost."""

    broker = None
    can_be_read_again = True

    def __init__(self):
        super().__init__()
        self.name = unique("own-work")
        self.group = f"{self.name}-shop"

    def lose_messages(self):
        pass


class RedisTopic(Topic):
    broker = "redis"

    def __init__(self):
        super().__init__()
        self._client = self.enter_context(a_client())
        self.callback(forget, self._client, self.name)

    def lose_messages(self):
        """The server has returned without its data."""
        forget(self._client, self.name)


class KafkaTopic(Topic):
    broker = "kafka"

    def __init__(self):
        super().__init__()
        self._admin = AdminClient({"bootstrap.servers": servers.kafka_bootstrap()})
        Topics(servers.kafka_bootstrap()).create(self.name, partitions=_PARTITIONS)
        self.callback(lambda: _wait_for(self._admin.delete_topics([self.name])))

    def lose_messages(self):
        _wait_for(self._admin.delete_records(self._ends()))

    def _ends(self):
        partitions = [TopicPartition(self.name, number) for number in range(_PARTITIONS)]
        found = self._admin.list_offsets(dict.fromkeys(partitions, OffsetSpec.latest()))
        return [
            TopicPartition(self.name, partition.partition, found[partition].result().offset)
            for partition in partitions
        ]


class RocketMqTopic(Topic):
    broker = "rocketmq"

    def __init__(self):
        super().__init__()
        admin.create_topic(self.name, queues=_PARTITIONS)

    def lose_messages(self):
        """RocketMQ expires only whole files of all topics, so it loses the topic instead."""
        remoting.request(admin.broker_port(), _DELETE_TOPIC_IN_BROKER, {"topic": self.name})
        admin.create_topic(self.name, queues=_PARTITIONS)


class RabbitMqTopic(Topic):
    """A queue cannot be rewound, so only a resend repeats its messages."""

    broker = "rabbitmq"
    can_be_read_again = False

    def __init__(self):
        super().__init__()
        address = BrokerAddress.parse(servers.rabbitmq_url())
        connection = amqp.Connection(
            host=f"{address.host}:{address.port}",
            userid=address.user,
            password=address.password,
            virtual_host=address.virtual_host,
        )
        self._channel = self.enter_context(connection).channel()
        self.callback(self._channel.queue_delete, self.group)
        self.callback(self._channel.queue_delete, f"{self.group}-dead-letter")
        self.callback(self._channel.exchange_delete, self.name)

    def lose_messages(self):
        self._channel.queue_delete(self.group)


def _wait_for(futures):
    for future in futures.values():
        future.result()
