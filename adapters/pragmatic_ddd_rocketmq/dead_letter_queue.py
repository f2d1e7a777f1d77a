"""Lists, redrives and discards a consumer group's dead letters."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import attrs

from pragmatic_ddd.application.events.dead_letters import required_group
from pragmatic_ddd.application.inputs.arguments import of_type
from pragmatic_ddd.ports.dead_letters import ConsumerDeadLetter
from pragmatic_ddd_rocketmq.config import RocketMqConfig, remoting_client
from pragmatic_ddd_rocketmq.errors import NotConfirmedError, NotSentError
from pragmatic_ddd_rocketmq.messages import OutgoingMessage, redrive_copy
from pragmatic_ddd_rocketmq.sender import BuiltinSender
from pragmatic_ddd_rocketmq_remoting.client import Client
from pragmatic_ddd_rocketmq_remoting.dead_letter_queue import RemotingDeadLetterQueue, SendCopies
from pragmatic_ddd_rocketmq_remoting.validation import RejectedMessageError


@attrs.frozen
class RocketMqDeadLetterQueue(RemotingDeadLetterQueue[OutgoingMessage]):
    """The ``IDeadLetterQueue`` of a consumer group. It does not need librocketmq.

    Attributes:
        config: The connection settings and the consumer group.
    """

    config: RocketMqConfig = attrs.field(validator=of_type(RocketMqConfig))

    def __attrs_post_init__(self) -> None:
        required_group(self.config.consumer_group, "rocketmq")

    @property
    def group(self) -> str:
        """The consumer group."""
        return required_group(self.config.consumer_group, "rocketmq")

    def _client(self) -> Client:
        return remoting_client(self.config)

    def _copy(self, letter: ConsumerDeadLetter, properties: Mapping[str, str]) -> OutgoingMessage:
        return redrive_copy(letter, properties)

    @contextmanager
    def _sender(self) -> Iterator[SendCopies[OutgoingMessage]]:
        # A new native producer fails its first sends at random, while it is connecting.
        producer = BuiltinSender(self._client(), self.config.producer_group)
        try:
            yield lambda copies: _send_until_failure(producer, copies)
        finally:
            producer.close(within=self.config.send_msg_timeout)


def _send_until_failure(
    producer: BuiltinSender, copies: Sequence[OutgoingMessage]
) -> list[Exception | None]:
    """Return each copy's error. Those after a failure are not sent, which saves their timeouts."""
    results: list[Exception | None] = []
    try:
        for copy in copies:
            producer.send(copy)
            results.append(None)
    except (NotSentError, NotConfirmedError, RejectedMessageError) as error:
        results += [error] * (len(copies) - len(results))
    return results
