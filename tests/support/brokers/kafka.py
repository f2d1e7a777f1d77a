"""Kafka."""

import contextlib
from collections.abc import Iterator
from types import MappingProxyType

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from pragmatic_ddd.ports import IEventManager, IEventMetrics, IEventSerializer
from pragmatic_ddd_kafka import KafkaConfig, KafkaEventManager
from tests.support import servers
from tests.support.brokers.broker import Broker, Lane
from tests.support.brokers.topics import only

_PARTITIONS = 8
_PATIENCE_SECONDS = 30


@contextlib.contextmanager
def ignoring_existing() -> Iterator[None]:
    """Ignore the error that the topic already exists."""
    try:
        yield
    except KafkaException as error:
        if error.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
            raise


class Kafka(Broker):
    name = "kafka"
    services = ("kafka",)
    victim = "kafka"
    url = f"kafka://{servers.kafka_bootstrap()}"
    manager = KafkaEventManager
    config = KafkaConfig
    address = MappingProxyType({"kafka.bootstrap-servers": servers.kafka_bootstrap()})
    settings = MappingProxyType({"kafka.session-timeout": "4s"})
    one_attempt = MappingProxyType({"kafka.max-attempts": 1})

    def create_topic(self, topic: str) -> None:
        admin = AdminClient({"bootstrap.servers": servers.kafka_bootstrap()})
        new = NewTopic(topic, num_partitions=_PARTITIONS, replication_factor=1)
        for made in admin.create_topics([new]).values():
            with ignoring_existing():
                made.result(_PATIENCE_SECONDS)

    def events(
        self, lane: Lane, serializer: IEventSerializer, metrics: IEventMetrics
    ) -> IEventManager:
        config = KafkaConfig(bootstrap_servers=servers.kafka_bootstrap(), consumer_group=lane.group)
        return KafkaEventManager(config, serializer, only(lane.topic), metrics=metrics)


BROKER = Kafka()
