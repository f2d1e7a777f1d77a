"""RabbitMQ."""

from types import MappingProxyType

from pragmatic_ddd.ports import IEventManager, IEventMetrics, IEventSerializer
from pragmatic_ddd_rabbitmq import RabbitMqConfig, RabbitMqEventManager
from tests.support import servers
from tests.support.brokers.broker import Broker, Lane
from tests.support.brokers.topics import only


class RabbitMq(Broker):
    name = "rabbitmq"
    services = ("rabbitmq",)
    victim = "rabbitmq"
    url = servers.rabbitmq_url()
    manager = RabbitMqEventManager
    config = RabbitMqConfig
    address = MappingProxyType({"rabbitmq.url": url})
    settings = MappingProxyType({"rabbitmq.heartbeat": "3s"})
    one_attempt = MappingProxyType({"rabbitmq.max-attempts": 1})

    def create_topic(self, topic: str) -> None:
        """Do nothing: the event manager declares the exchange."""

    def events(
        self, lane: Lane, serializer: IEventSerializer, metrics: IEventMetrics
    ) -> IEventManager:
        config = RabbitMqConfig(url=servers.rabbitmq_url(), consumer_group=lane.group)
        return RabbitMqEventManager(config, serializer, only(lane.topic), metrics=metrics)


BROKER = RabbitMq()
