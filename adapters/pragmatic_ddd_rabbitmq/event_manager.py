"""The event manager for RabbitMQ (AMQP 0-9-1)."""

import contextlib
import datetime as dt
from collections.abc import Collection, Iterable, Sequence
from typing import ClassVar

import attrs

from pragmatic_ddd.application.consumer.engine import ConsumerEngine
from pragmatic_ddd.application.diagnosis import Finding
from pragmatic_ddd.application.events import EVERYBODY, Addressee
from pragmatic_ddd.application.events.broker import ConfiguredEventManager
from pragmatic_ddd.application.events.positions import Unsubscribes
from pragmatic_ddd.application.health import ComponentHealth, least_healthy
from pragmatic_ddd.application.inputs.arguments import implements, of_type
from pragmatic_ddd.application.payloads import body_of
from pragmatic_ddd.errors import ConfigurationError, EventPublishError, EventRejectedError
from pragmatic_ddd.ports.consumer import ConsumerLag
from pragmatic_ddd.ports.events import Durability, ITopicResolver, Receipt
from pragmatic_ddd.ports.message_headers import STORED_FOR
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.serialization import IEventSerializer
from pragmatic_ddd_rabbitmq.client import Connector
from pragmatic_ddd_rabbitmq.config import PROFILES, RabbitMqConfig
from pragmatic_ddd_rabbitmq.confirms import Confirmation
from pragmatic_ddd_rabbitmq.consumer import QueueSource, engine_of
from pragmatic_ddd_rabbitmq.dead_letter_queue import RabbitMqDeadLetterQueue
from pragmatic_ddd_rabbitmq.dead_letter_writer import DeadLetterWriter
from pragmatic_ddd_rabbitmq.delayed_copies import DelayedCopies
from pragmatic_ddd_rabbitmq.diagnosis import consumer_lag, diagnose
from pragmatic_ddd_rabbitmq.errors import NotConnectedError, SendError, UnroutableError, translated
from pragmatic_ddd_rabbitmq.messages import (
    OutgoingMessage,
    ReceivedMessage,
    checked_exchange,
    outgoing,
)
from pragmatic_ddd_rabbitmq.producer import ConfirmingPublisher, longest_call
from pragmatic_ddd_rabbitmq.topology import (
    NAME_CLASH_FIX,
    Binding,
    TopologyMode,
    declare_topic_exchange,
)
from pragmatic_ddd_rabbitmq.transport import AmqpChannel
from pragmatic_ddd_rabbitmq.unbinding import unbind
from pragmatic_ddd_rabbitmq.unroutable import UnroutableEvents


@attrs.define(eq=False)
class RabbitMqEventManager(ConfiguredEventManager, Unsubscribes):
    """Publishes events to RabbitMQ and delivers received events to subscribers.

    A topic is a topic exchange, and the event type is the routing key. Each event is a persistent
    message that is confirmed when every bound queue has accepted it. Each consumer group has its
    own queues, with one active consumer per queue. Events of one aggregate are handled in order;
    a retry delays only that aggregate.

    Start it in the process that uses it, never before a fork. All processes of a consumer group
    must subscribe to the same events, because a process ignores events without a subscriber.

    An event that no queue is bound for is discarded. A message instead waits in the outbox, without
    using attempts, if it is a ``Job``, if it is addressed to a subscriber, or if the publishing
    service consumes its type from the broker. When you wire a publisher by hand, pass those types
    to ``expect_subscribers``.

    The retries of hand-wired subscribers wait in the process, and stall the queue if they fill
    ``rabbitmq.prefetch``. If an event with its retries exceeds the broker's ``consumer_timeout``
    (30 minutes), all unacknowledged events are redelivered, and a standby can repeat them
    concurrently. Delayed subscribers need write permission on ``<group>-delay-.*``. Let such a
    queue drain before you delete it.

    Attributes:
        config: The connection and consumer settings.
        serializer: Serializes and deserializes events.
        topics: Resolves the exchange of each event.
    """

    config_prefix: ClassVar[str] = "rabbitmq"
    diagnoses_dead_letters: ClassVar[bool] = True  # so doctor does not lock and read their queue

    config: RabbitMqConfig = attrs.field(validator=of_type(RabbitMqConfig))
    serializer: IEventSerializer = attrs.field(validator=implements(IEventSerializer))
    topics: ITopicResolver = attrs.field(validator=implements(ITopicResolver))
    _publisher: ConfirmingPublisher | None = attrs.field(default=None, init=False)
    _source: QueueSource | None = attrs.field(default=None, init=False)
    _engine: ConsumerEngine[ReceivedMessage] | None = attrs.field(default=None, init=False)
    _own_exchanges: frozenset[str] = attrs.field(factory=frozenset, init=False)
    _expected: frozenset[str] = attrs.field(factory=frozenset, init=False)
    _unroutable: UnroutableEvents = attrs.field(factory=UnroutableEvents, init=False)

    @property
    def longest_call(self) -> dt.timedelta:
        """The connect and confirm timeouts plus one second. DNS resolution is not included."""
        return longest_call(self.config.connect_timeout, self.config.confirm_timeout)

    @property
    def side_by_side(self) -> int:
        return self.config.sends_side_by_side

    @property
    def durability(self) -> Durability:
        """The durability of this group's queues. Other groups' queues may differ."""
        return PROFILES[self.config.durability]

    def publish_many(self, messages: Sequence[OutboxMessage]) -> Sequence[Receipt | Exception]:
        """Publish messages of different aggregates; see ``IPipelinedEventPublisher``.

        If RabbitMQ closes the channel because of one message, the unconfirmed messages are resent
        individually to identify it. This can cause duplicates.
        """
        results: dict[int, Receipt | Exception] = {}
        ready: dict[int, OutgoingMessage] = {}
        for number, message in enumerate(messages):
            try:
                ready[number] = self._outgoing(message, self._topic_of(message), EVERYBODY)
            except EventPublishError as error:
                results[number] = error
        sent = self._sent(list(ready.values()))
        for (number, outgoing_message), result in zip(ready.items(), sent, strict=True):
            results[number] = self._result(messages[number], outgoing_message, result, EVERYBODY)
        return [results[number] for number in range(len(messages))]

    @property
    def _consumer_group(self) -> str | None:
        return self.config.consumer_group

    def check_health(self) -> ComponentHealth:
        """Return the state of the consumers, without a call to the broker."""
        if self._engine is None or self._source is None:
            return ComponentHealth.not_live("no consumer is running")
        return least_healthy([self._engine.check_health(), self._source.check_health()])

    def dead_letter_queue(self) -> RabbitMqDeadLetterQueue:
        """Return the group's dead letters, or raise ``ConfigurationError`` without a group."""
        return RabbitMqDeadLetterQueue(self.config)

    def diagnose(self, topics: Collection[str]) -> list[Finding]:
        """Check the broker, these exchanges and the group's queues, without changing anything."""
        return diagnose(self.config, topics, has_subscribers=bool(self._names or self._expected))

    def consumer_lag(self, topics: Collection[str]) -> list[ConsumerLag]:
        """Return the number of undelivered messages in each of the group's queues.

        AMQP does not reveal their age, or how many messages a consumer has prefetched.

        Args:
            topics: Ignored, because a queue holds the events of all subscribed topics.

        Raises:
            InfrastructureError: The broker is unreachable or denied access.
        """
        del topics
        return consumer_lag(self.config)

    def expect_subscribers(self, event_types: Iterable[str]) -> None:
        """Name the event types that the service consumes, possibly in another process.

        They are never discarded, so they wait for that process to bind its queue.
        """
        self._expected = frozenset(event_types)

    def _check_topics_of_consumer(self, topics: Collection[str]) -> None:
        """Raise ``ConfigurationError`` if a topic has the name of one of the group's exchanges."""
        group = self.config.consumer_group
        if group is None or self.config.topology is not TopologyMode.DECLARE:
            return
        if clashes := self.config.topology_of(group).name_clashes(topics):
            raise ConfigurationError([f"{clash}; {NAME_CLASH_FIX}" for clash in clashes])

    def _unsubscribe_from(self, topic: str, names: Collection[str], *, is_unused: bool) -> None:
        del is_unused
        unbind(self.config, [Binding(topic, name) for name in names])

    def _checked_topic(self, topic: str) -> str:
        return checked_exchange(topic)

    def _send(self, message: OutboxMessage, topic: str, addressee: Addressee) -> Receipt:
        sent = self._outgoing(message, topic, addressee)
        result = self._result(message, sent, self._sent([sent])[0], addressee)
        if isinstance(result, Exception):
            raise result
        return result

    def _connect(self, consumed_topics: Sequence[str]) -> None:
        connector = Connector.of(self.config)
        publisher = ConfirmingPublisher(
            connect=connector.connect,
            prepare=self._prepare_exchange,
            connect_timeout=self.config.connect_timeout,
            confirm_timeout=self.config.confirm_timeout,
            heartbeat=self.config.heartbeat,
        )
        publisher.start()
        self._publisher = publisher  # handlers may publish at once
        try:
            if consumed_topics and self.config.consumer_group is not None:
                self._consume(connector, publisher, self.config.consumer_group)
        except BaseException:
            self._publisher = None
            publisher.close(within=self.longest_call)
            raise

    def _disconnect(self) -> None:
        """Let handlers finish, and publish while they do; then disconnect."""
        if self._engine is not None:
            self._engine.close(within=self.config.shutdown_timeout)
        if self._publisher is not None:
            self._publisher.close(within=self.longest_call)

    def _outgoing(
        self, message: OutboxMessage, exchange: str, addressee: Addressee
    ) -> OutgoingMessage:
        """Build the AMQP message, or raise ``EventPublishError`` if it cannot be sent."""
        is_own_exchange = exchange == self.config.consumer_group and exchange in self._own_exchanges
        if is_own_exchange and self.config.topology is TopologyMode.DECLARE:
            reason = f"no other group could receive it from this group's exchange; {NAME_CLASH_FIX}"
            raise EventPublishError(message.message_id, exchange, reason)
        size = len(body_of(message))
        if size > self.config.largest_body_bytes:
            raise EventRejectedError(
                message.message_id,
                exchange,
                f"the body has {size} bytes, at most {self.config.largest_body_bytes} are allowed "
                f"(rabbitmq.largest-body-bytes)",
            )
        return outgoing(message, exchange, addressee, source=self.source)

    def _sent(self, messages: Sequence[OutgoingMessage]) -> Sequence[Confirmation | SendError]:
        """Send messages and return a confirmation or an error for each."""
        if not messages:
            return []
        publisher = None if self._is_of_another_process() else self._publisher
        if publisher is None:
            obstacle = NotConnectedError(
                self._lifecycle.obstacle() or "the event manager is still starting"
            )
            return [obstacle] * len(messages)
        try:
            return publisher.publish(messages)
        except NotConnectedError as error:
            return [error] * len(messages)

    def _result(
        self,
        message: OutboxMessage,
        sent: OutgoingMessage,
        result: Confirmation | SendError,
        addressee: Addressee,
    ) -> Receipt | EventPublishError:
        if isinstance(result, UnroutableError) and not self._has_receiver(message, addressee):
            return self._unroutable.discard(message.event_type, sent.exchange, self.metrics)
        return _receipt_or_error(sent, result)

    def _has_receiver(self, message: OutboxMessage, addressee: Addressee) -> bool:
        """Return whether a message is meant for a consumer, which may not have bound its queue."""
        name = message.event_type
        is_consumed = name in self._names or name in self._expected
        return (
            addressee.subscriber is not None
            # With that header, the service's own subscribers get it from the outbox.
            or (is_consumed and STORED_FOR not in message.headers)
            or self._unroutable.may_be_command(message, self.serializer)
        )

    def _prepare_exchange(self, channel: AmqpChannel, exchange: str) -> None:
        """Declare a topic exchange. The consumer declares the group's own exchanges."""
        if self.config.topology is TopologyMode.DECLARE and exchange not in self._own_exchanges:
            declare_topic_exchange(channel, exchange)

    def _consume(self, connector: Connector, publisher: ConfirmingPublisher, group: str) -> None:
        """Start the consumer, or raise ``ConfigurationError`` or ``RabbitMqStartError``."""
        topology = self.config.topology_of(group, self._bindings())
        self._check_topics_of_consumer({binding.exchange for binding in topology.bindings})
        self._own_exchanges = topology.own_exchanges
        copies = None
        if topology.delayed is not None:
            copies = DelayedCopies(
                exchange=topology.delayed, publish=publisher.publish_one, source=self.source
            )
        letters = DeadLetterWriter(exchange=topology.dead_letter, publish=publisher.publish_one)
        source = QueueSource(
            config=self.config, topology=topology, connector=connector, dead_letters=letters
        )
        engine = engine_of(source, self._consumption(group, delay=copies.send if copies else None))
        engine.start()
        self._source, self._engine = source, engine

    def _bindings(self) -> list[Binding]:
        """Return the bindings for the names and aliases of the subscribed events."""
        bindings: dict[Binding, None] = {}
        for name, event_type in self._names.items():
            with contextlib.suppress(ConfigurationError):  # an alias does not need a topic
                for exchange in self._topics_of(name, event_type):
                    # The routing keys of foreign messages are unknown.
                    bindings[Binding(exchange, "#" if exchange in self.formats else name)] = None
        return list(bindings)


def _receipt_or_error(
    message: OutgoingMessage, result: Confirmation | SendError
) -> Receipt | EventPublishError:
    if isinstance(result, Confirmation):
        return Receipt(
            f"delivery tag {result.delivery_tag} on {result.connection}, to exchange "
            f"{message.exchange} with routing key {message.routing_key}"
        )
    error = translated(result, message.message_id, message.exchange)
    error.__cause__ = result
    return error
