"""A group's queues as a message source for the consumer engine. Each aggregate is a lane.

Only the engine's reader thread uses the connection: it receives, acknowledges and sends heartbeats.
After a lost connection, unacknowledged messages are redelivered in their original order.

Shutdown closes the connection after the handlers finish, instead of cancelling the consumer. A
cancelled consumer may still be processing messages while RabbitMQ delivers later ones to the next
consumer, so one aggregate would be handled in two processes.
"""

import datetime as dt
import functools
import logging
import time
from collections import deque
from collections.abc import Sequence
from typing import Any, Final

import attrs

from pragmatic_ddd.application.consumer.engine import ConsumerEngine
from pragmatic_ddd.application.consumer.processing import MessageProcessor
from pragmatic_ddd.application.events import EventConsumption, Redeliveries
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.errors import EventDeserializationError, SourceUnavailableError
from pragmatic_ddd.ports.consumer import Failure, ILanes, InboundMessage
from pragmatic_ddd_rabbitmq.client import BrokerLink, Connector
from pragmatic_ddd_rabbitmq.config import RabbitMqConfig
from pragmatic_ddd_rabbitmq.dead_letter_writer import DeadLetterWriter
from pragmatic_ddd_rabbitmq.errors import (
    ACCESS_REFUSED,
    LinkLostError,
    LoginRejectedError,
    RabbitMqStartError,
)
from pragmatic_ddd_rabbitmq.messages import ReceivedMessage, event_of, received
from pragmatic_ddd_rabbitmq.preparation import GroupPreparation
from pragmatic_ddd_rabbitmq.topology import GroupTopology, TopologyMode

_logger = logging.getLogger(__name__)

_CLOSE_SECONDS: Final = 2.0
_WAIT_SECONDS: Final = 1.0
_SHUTDOWN_WAIT_SECONDS: Final = 0.1

_Message = InboundMessage[ReceivedMessage]


class ReturnedTooOftenError(Exception):
    """A message was requeued repeatedly because its consumer crashed or hung."""

    def __init__(self, returns: int) -> None:
        super().__init__(returns)
        self.returns = returns

    def __str__(self) -> str:
        return (
            f"possible poison message: requeued {self.returns} times without an acknowledgement, "
            f"the last time while handled alone; its consumer crashed or lost the connection"
        )


@attrs.define(eq=False, kw_only=True)
class QueueSource:
    """One connection that consumes all queues of a group; see ``IMessageSource``."""

    config: RabbitMqConfig
    topology: GroupTopology
    connector: Connector
    dead_letters: DeadLetterWriter
    _lanes: ILanes[ReceivedMessage] = attrs.field(init=False, repr=False)
    _link: BrokerLink | None = attrs.field(default=None, init=False)
    _session: int = attrs.field(default=0, init=False)  # counts the closed connections
    _delivery_limit: int | None = attrs.field(default=None, init=False)
    _arrived: list[ReceivedMessage] = attrs.field(factory=list, init=False, repr=False)
    _to_acknowledge: deque[_Message] = attrs.field(factory=deque, init=False, repr=False)

    @property
    def name(self) -> str:
        return f"consumer of {self.topology.group}"

    def check_health(self) -> ComponentHealth:
        """Return the state of the connection. With ``trust``, it opens after the start."""
        if self._link is None:
            return ComponentHealth.not_ready("reconnecting to the broker")
        return ComponentHealth.ready()

    def open(self, lanes: ILanes[ReceivedMessage]) -> None:
        """Connect unless the topology is trusted, or raise ``RabbitMqStartError``."""
        self._lanes = lanes
        if self.config.topology is not TopologyMode.TRUST:
            try:
                self._connect(is_start=True)
            except LinkLostError as lost:
                raise RabbitMqStartError(f"{self.name}: {lost}") from lost

    def receive(self) -> None:
        try:
            if (link := self._link) is None:
                link = self._connect()
            elif not (self._to_acknowledge or self._arrived or link.transport.has_frame()):
                seconds = _WAIT_SECONDS if self._lanes.is_open else _SHUTDOWN_WAIT_SECONDS
                link.transport.wait(min(seconds, link.poll_seconds))
            self._send_acknowledgements(link)
            link.poll()
            link.check()
            arrived, self._arrived = self._arrived, []
            self._lanes.add([self._inbound(message) for message in arrived])
        except LinkLostError as lost:
            self._disconnect()
            is_denied = isinstance(lost, LoginRejectedError) or lost.code == ACCESS_REFUSED
            hint = "; check the credentials and permissions" if is_denied else ""
            raise SourceUnavailableError(f"{lost}{hint}", is_denied=is_denied) from lost
        except BaseException:
            self._disconnect()  # a message may be missing from its lane
            raise

    def wake(self) -> None:
        if (link := self._link) is not None:
            link.transport.wake()

    def holds(self, message: _Message) -> bool:
        return message.raw.session == self._session

    def acknowledge(self, messages: Sequence[_Message]) -> None:
        self._to_acknowledge.extend(messages)
        self.wake()

    def release(self, messages: Sequence[_Message]) -> None:
        """Do nothing: closing their connection requeues them, and keeps their order."""

    def dead_letter(self, message: _Message, failure: Failure) -> None:
        self.dead_letters.send(message.raw, failure)

    def close(self) -> None:
        try:
            if self._link is not None:
                self._send_acknowledgements(self._link)
        finally:
            self._disconnect()

    def _connect(self, *, is_start: bool = False) -> BrokerLink:
        """Connect and subscribe to the queues, or raise ``LinkLostError``."""
        preparation = GroupPreparation(topology=self.topology, mode=self.config.topology)
        deadline = time.monotonic() + self.config.connect_timeout.total_seconds()
        link = self.connector.connect(self.name, deadline)
        try:
            if is_start:
                preparation.check_unused_queues(link, deadline)
                deadline = time.monotonic() + self.config.connect_timeout.total_seconds()
            self._delivery_limit = preparation.prepare(link, deadline)
            self._arrived = []
            with link.synchronous(deadline) as channel:
                channel.basic_qos(0, self.config.prefetch, a_global=False)
                for queue in self.topology.queues:
                    channel.basic_consume(
                        queue,
                        callback=functools.partial(self._on_message, queue),
                        on_cancel=functools.partial(_on_cancel, queue),
                    )
        except BaseException:
            link.fail(LinkLostError("the consumer failed to start"))
            raise
        self._link = link
        _logger.info("%s is connected", link.name)
        return link

    def _disconnect(self) -> None:
        link, self._link = self._link, None
        self._session += 1
        self._lanes.revoke()
        if link is not None:
            link.close(time.monotonic() + _CLOSE_SECONDS)

    def _on_message(self, queue: str, message: Any) -> None:  # noqa: ANN401  # py-amqp is untyped
        self._arrived.append(received(message, queue=queue, session=self._session))

    def _inbound(self, message: ReceivedMessage) -> _Message:
        # Stay below the broker's limit, which would also hit the healthy prefetched messages.
        max_returns = self.config.max_attempts
        if self._delivery_limit is not None:
            max_returns = min(max_returns, self._delivery_limit - 1)
        is_suspect = message.returns >= max_returns
        rejection: Exception | None = None
        if message.delivery_tag == 1 and message.returns > max_returns:
            rejection = ReturnedTooOftenError(message.returns)
        elif message.unreadable:
            rejection = EventDeserializationError(str(message), "properties", message.unreadable)
        return InboundMessage(
            raw=message,
            key=message.key,
            lane=message.lane,
            description=str(message),
            event_type=message.event_type,
            read=functools.partial(event_of, message),
            is_exclusive=is_suspect or not message.lane,  # it could belong to any aggregate
            is_last_attempt=is_suspect,
            rejection=rejection,
        )

    def _send_acknowledgements(self, link: BrokerLink) -> None:
        with link.synchronous(0.0) as channel:
            while self._to_acknowledge:
                if self.holds(message := self._to_acknowledge.popleft()):
                    channel.basic_ack(message.raw.delivery_tag)
                else:
                    _logger.info(
                        "%s was handled, but its connection was lost; it will be redelivered",
                        message.description,
                    )


def _on_cancel(queue: str, _: str) -> None:
    raise LinkLostError(
        f"RabbitMQ cancelled the consumer of queue {queue!r}: it was deleted, or its node is down"
    )


def engine_of(
    source: QueueSource, consumption: EventConsumption
) -> ConsumerEngine[ReceivedMessage]:
    """Return an engine that consumes a source with the configured threads and retries."""
    config = source.config
    redeliveries = Redeliveries(
        max_attempts=config.max_attempts,
        first_pause=config.retry_backoff_base,
        longest_pause=config.retry_backoff_cap,
    )
    processor = MessageProcessor(consumption=consumption, redeliveries=redeliveries, logger=_logger)
    return ConsumerEngine(
        sources=[source],
        processor=processor,
        threads=config.consumer_threads,
        close_timeout=config.connect_timeout + dt.timedelta(seconds=_CLOSE_SECONDS),
    )
