"""RocketMQ over its gRPC proxy, in a separate virtual environment."""

from pathlib import Path
from types import MappingProxyType

from pragmatic_ddd.ports import IEventManager, IEventMetrics, IEventSerializer
from pragmatic_ddd_rocketmq_grpc import RocketMqGrpcConfig, RocketMqGrpcEventManager
from tests.services.admin import MessageType, create_consumer_group, create_topic
from tests.support import servers
from tests.support.brokers.broker import Broker, Lane
from tests.support.brokers.topics import only


class RocketMqGrpc(Broker):
    name = "rocketmq_grpc"
    services = ("rocketmq",)
    victim = "rocketmq-broker"
    url = f"rocketmq+grpc://{servers.rocketmq_grpc_endpoint()}"
    manager = RocketMqGrpcEventManager
    config = RocketMqGrpcConfig
    address = MappingProxyType({"rocketmq-grpc.endpoints": servers.rocketmq_grpc_endpoint()})
    settings = MappingProxyType(
        {
            "rocketmq-grpc.invisible-time": "10s",
            "rocketmq-grpc.name-server": servers.rocketmq_name_server(),
        }
    )
    one_attempt = MappingProxyType({"rocketmq-grpc.max-reconsume-times": 0})

    @property
    def python(self) -> Path:
        return servers.grpc_python()

    def create_topic(self, topic: str) -> None:
        create_topic(topic, queues=8, message_type=MessageType.FIFO)

    def create_group(self, group: str) -> None:
        create_consumer_group(group, orderly=True)
        create_topic(f"{group}-dead-letter", message_type=MessageType.FIFO)

    def events(
        self, lane: Lane, serializer: IEventSerializer, metrics: IEventMetrics
    ) -> IEventManager:
        config = RocketMqGrpcConfig(
            endpoints=servers.rocketmq_grpc_endpoint(), consumer_group=lane.group
        )
        return RocketMqGrpcEventManager(config, serializer, only(lane.topic), metrics=metrics)


BROKER = RocketMqGrpc()
