"""A topic on each real broker, which can lose its messages or deliver them again."""

import contextlib

import amqp
from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from pragmatic_ddd_rabbitmq.broker_address import BrokerAddress
from pragmatic_ddd_redis.topology import streams_of
from pragmatic_ddd_rocketmq.topology import background_client
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from tests.services import admin, remoting
from tests.support import servers
from tests.support.shops.kafka import Topics
from tests.support.shops.redis import a_client, forget, unique
from tests.support.shops.rocketmq import name_servers

_PARTITIONS = 2
_DELETE_TOPIC_IN_BROKER = 215


class Topic(contextlib.ExitStack):
    """Without a broker, nothing can be lost or rewound."""

    broker = None

    def __init__(self):
        super().__init__()
        self.name = unique("own-work")
        self.group = f"{self.name}-shop"

    def lose_messages(self):
        pass

    def rewind_group(self):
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

    def rewind_group(self):
        for stream in filter(self._client.exists, streams_of(self.name, _PARTITIONS)):
            for group in self._client.xinfo_groups(stream):
                self._client.xgroup_setid(stream, group["name"], "0")


class KafkaTopic(Topic):
    broker = "kafka"

    def __init__(self):
        super().__init__()
        self._admin = AdminClient({"bootstrap.servers": servers.kafka_bootstrap()})
        Topics(servers.kafka_bootstrap()).create(self.name, partitions=_PARTITIONS)
        self.callback(lambda: _wait_for(self._admin.delete_topics([self.name])))

    def lose_messages(self):
        _wait_for(self._admin.delete_records(self._positions(OffsetSpec.latest())))

    def rewind_group(self):
        request = ConsumerGroupTopicPartitions(self.group, self._positions(OffsetSpec.earliest()))
        _wait_for(self._admin.alter_consumer_group_offsets([request]))

    def _positions(self, spec):
        partitions = [TopicPartition(self.name, number) for number in range(_PARTITIONS)]
        found = self._admin.list_offsets(dict.fromkeys(partitions, spec))
        return [
            TopicPartition(self.name, partition.partition, found[partition].result().offset)
            for partition in partitions
        ]


class RocketMqTopic(Topic):
    broker = "rocketmq"

    def __init__(self):
        super().__init__()
        admin.create_topic(self.name, queues=_PARTITIONS)
        self._queues = queues_of(background_client(name_servers(), None), self.name)

    def lose_messages(self):
        """RocketMQ expires only whole files of all topics, so it loses the topic instead."""
        remoting.request(admin.broker_port(), _DELETE_TOPIC_IN_BROKER, {"topic": self.name})
        admin.create_topic(self.name, queues=_PARTITIONS)

    def rewind_group(self):
        for queue in self._queues:
            queue.store_position(self.group, 0)


class RabbitMqTopic(Topic):
    """A queue cannot be rewound, so only a resend repeats its messages."""

    broker = "rabbitmq"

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
