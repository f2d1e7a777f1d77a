"""The positional arguments of the event managers; checked by mypy and pyright, never executed."""

from pragmatic_ddd.ports import IEventSerializer, ITopicResolver
from pragmatic_ddd_kafka import KafkaConfig, KafkaEventManager
from pragmatic_ddd_rabbitmq import RabbitMqConfig, RabbitMqEventManager
from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager
from pragmatic_ddd_rocketmq import RocketMqConfig, RocketMqEventManager
from pragmatic_ddd_rocketmq_grpc import RocketMqGrpcConfig, RocketMqGrpcEventManager


def kafka(config: KafkaConfig, serializer: IEventSerializer, topics: ITopicResolver) -> None:
    KafkaEventManager(config, serializer, topics, source="/shop")
    KafkaEventManager(serializer, topics, config)  # type: ignore[arg-type]


def rabbitmq(config: RabbitMqConfig, serializer: IEventSerializer, topics: ITopicResolver) -> None:
    RabbitMqEventManager(config, serializer, topics)


def redis(config: RedisConfig, serializer: IEventSerializer, topics: ITopicResolver) -> None:
    RedisStreamsEventManager(config, serializer, topics)


def rocketmq(config: RocketMqConfig, serializer: IEventSerializer, topics: ITopicResolver) -> None:
    RocketMqEventManager(config, serializer, topics)


def grpc(config: RocketMqGrpcConfig, serializer: IEventSerializer, topics: ITopicResolver) -> None:
    RocketMqGrpcEventManager(config, serializer, topics)
