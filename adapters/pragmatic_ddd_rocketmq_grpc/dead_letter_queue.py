"""Lists, redrives and discards a consumer group's dead letters.

The proxy's gRPC API can read a message only by consuming it, so they are read over the remoting
protocol. Copies go through the proxy, which selects the queue as it does for live events.

With TLS, the brokers' certificates must name their advertised addresses, and be trusted by the
system or ``SSL_CERT_FILE``. To redrive a delayed copy, use the consumers' ``rocketmq-grpc.delay``.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import attrs

from pragmatic_ddd.application.events.dead_letters import required_group
from pragmatic_ddd.application.inputs.arguments import of_type
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.dead_letters import ConsumerDeadLetter
from pragmatic_ddd_rocketmq_grpc.config import RocketMqGrpcConfig, connection_of, remoting_client
from pragmatic_ddd_rocketmq_grpc.messages import OutgoingMessage, redrive_copy
from pragmatic_ddd_rocketmq_grpc.producer import Producer
from pragmatic_ddd_rocketmq_remoting.client import Client
from pragmatic_ddd_rocketmq_remoting.dead_letter_queue import RemotingDeadLetterQueue, SendCopies


@attrs.frozen
class RocketMqGrpcDeadLetterQueue(RemotingDeadLetterQueue[OutgoingMessage]):
    """The ``IDeadLetterQueue`` of a consumer group.

    Its methods raise ``ConfigurationError`` unless ``rocketmq-grpc.name-server`` is set.

    Attributes:
        config: The connection settings and the consumer group.
    """

    config: RocketMqGrpcConfig = attrs.field(validator=of_type(RocketMqGrpcConfig))

    def __attrs_post_init__(self) -> None:
        required_group(self.config.consumer_group, "rocketmq-grpc")

    @property
    def group(self) -> str:
        """The consumer group."""
        return required_group(self.config.consumer_group, "rocketmq-grpc")

    def _client(self) -> Client:
        client = remoting_client(self.config)
        if client is None:
            problem = (
                "rocketmq-grpc.name-server: required to read dead letters, which gRPC cannot do "
                "without consuming them; set it to the host:port of a name server"
            )
            raise ConfigurationError([problem])
        return client

    def _copy(self, letter: ConsumerDeadLetter, properties: Mapping[str, str]) -> OutgoingMessage:
        is_delayed = letter.topic == self.config.delay_topic_of(self.group)
        if is_delayed and not self.config.delay:
            raise ValueError(
                f"the group does not read {letter.topic} unless rocketmq-grpc.delay is set"
            )
        return redrive_copy(letter, properties, is_delayed=is_delayed)

    @contextmanager
    def _sender(self) -> Iterator[SendCopies[OutgoingMessage]]:
        window = self.config.sends_side_by_side
        producer = Producer(connection=connection_of(self.config), window=window)

        def send(copies: Sequence[OutgoingMessage]) -> list[Exception | None]:
            results = producer.send_many(copies)
            return [result if isinstance(result, Exception) else None for result in results]

        producer.start()
        try:
            yield send
        finally:
            producer.close(within=self.config.send_timeout)
