"""A group's queues as a message source for the consumer engine. Each aggregate is a lane.

Only the engine's reader thread uses the connection: it receives, acknowledges and sends heartbeats.
After a lost connection, unacknowledged messages are redelivered in their original order.

Shutdown closes the connection after the handlers finish, instead of cancelling the consumer. A
cancelled consumer may still be processing messages while RabbitMQ delivers later ones to the next
consumer, so one aggregate would be handled in two processes.
"""

import datetime as dt
import functools
import time
from collections import deque
from collections.abc import Sequence
from typing import Any, Final

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.consumer.engine import ConsumerEngine
from pragmatic_ddd.application.consumer.processing import MessageProcessor
from pragmatic_ddd.application.events import EventConsumption, Redeliveries
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.errors import EventDeserializationError, SourceUnavailableError
from pragmatic_ddd.ports.consumer import Failure, ILanes, InboundMessage
from pragmatic_ddd_rabbitmq.client import BrokerLink, Connector
from pragmatic_ddd_rabbitmq.config import QUORUM, RabbitMqConfig
from pragmatic_ddd_rabbitmq.crash_markers import (
    MAX_CRASHES,
    CrashMarkers,
    PoisonMessageError,
    missing_permission,
)
from pragmatic_ddd_rabbitmq.dead_letter_writer import DeadLetterWriter
from pragmatic_ddd_rabbitmq.errors import (
    ACCESS_REFUSED,
    LinkLostError,
    LoginRejectedError,
    RabbitMqStartError,
)
from pragmatic_ddd_rabbitmq.messages import ReceivedMessage, as_foreign, event_of, received
from pragmatic_ddd_rabbitmq.preparation import GroupPreparation
from pragmatic_ddd_rabbitmq.topology import GroupTopology, TopologyMode, delivery_limit_policy

_logger = get_logger(__name__)
_misuse = MisuseLog(__name__)

_CLOSE_SECONDS: Final = 2.0
_WAIT_SECONDS: Final = 1.0
_SHUTDOWN_WAIT_SECONDS: Final = 0.1

_Message = InboundMessage[ReceivedMessage]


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
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)
    _has_connected: bool = attrs.field(default=False, init=False)
    _markers: CrashMarkers = attrs.field(init=False, repr=False)
    _arrived: list[ReceivedMessage] = attrs.field(factory=list, init=False, repr=False)
    _to_acknowledge: deque[_Message] = attrs.field(factory=deque, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        timeout = self.config.connect_timeout.total_seconds()
        self._markers = CrashMarkers(
            group=self.topology.group, connector=self.connector, timeout_seconds=timeout
        )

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
            self._warn_if_near_limit(link, arrived)
            self._lanes.add([self._inbound(link, message) for message in arrived])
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
            self._markers.close()  # before another consumer can receive the message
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
                if not self._has_connected and self.topology.queue_type == QUORUM.name:
                    for finding in missing_permission(channel, self.topology.group):
                        _misuse.always("missing-permission").warn(
                            "%s; %s", finding.problem, finding.fix
                        )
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
        self._link, self._has_connected = link, True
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

    def _inbound(self, link: BrokerLink, message: ReceivedMessage) -> _Message:
        key, description = message.key, str(message)
        inbound = InboundMessage(
            raw=message,
            key=key,
            lane=message.lane,
            description=description,
            event_type=message.event_type,
            read=functools.partial(event_of, message),
            as_foreign=functools.partial(as_foreign, message),
            is_exclusive=not message.lane,  # it could belong to any aggregate
        )
        if message.unreadable:
            error = EventDeserializationError(description, "properties", message.unreadable)
            return attrs.evolve(inbound, rejection=error)
        if not self._is_suspect(message):
            return inbound
        if (crashes := self._markers.crashes(link, key)) >= MAX_CRASHES:
            return attrs.evolve(inbound, rejection=PoisonMessageError())
        marking = functools.partial(self._markers.marking, key, crashes)
        return attrs.evolve(inbound, is_exclusive=True, around_attempt=marking)

    def _is_suspect(self, message: ReceivedMessage) -> bool:
        """Act before the broker's limit, which would also hit the healthy prefetched messages."""
        limit = self._delivery_limit
        is_near_limit = limit is not None and message.returns >= limit - MAX_CRASHES
        return is_near_limit or message.returns >= self.config.max_attempts

    def _warn_if_near_limit(self, link: BrokerLink, messages: Sequence[ReceivedMessage]) -> None:
        limit = self._delivery_limit
        if limit is None or all(message.returns < limit // 2 for message in messages):
            return
        group, queues = self.topology.group, list(self.topology.queue_arguments())
        self._misuse.once("broker-delivery-limit", group).warn(
            "%s: messages are being requeued repeatedly; restarts count too. Unless the queues "
            "have a higher delivery limit, RabbitMQ dead-letters them after %s requeues. Run: %s",
            self.name,
            limit,
            delivery_limit_policy(group, queues, link.connection.virtual_host),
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
        close_timeout=2 * config.connect_timeout + dt.timedelta(seconds=_CLOSE_SECONDS),
    )
