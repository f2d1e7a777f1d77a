"""The event manager for RocketMQ's remoting protocol (4.x and 5.x brokers)."""

import datetime as dt
import logging
from collections.abc import Sequence
from typing import ClassVar

import attrs

from pragmatic_ddd.application.arguments import implements, of_type
from pragmatic_ddd.application.events import (
    Addressee,
    BrokerEventManager,
    EventConsumption,
    ReceivedEvent,
    Redeliveries,
)
from pragmatic_ddd.application.events.cluster_health import ClusterHealth
from pragmatic_ddd.application.events.retries import RetryingHandler
from pragmatic_ddd.errors import PartitionUnavailableError
from pragmatic_ddd.ports.events import Durability, ITopicResolver, Receipt
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.serialization import IEventSerializer
from pragmatic_ddd.ports.subscribers import Subscriber
from pragmatic_ddd_rocketmq.client import NativeLibrary, load_native_library
from pragmatic_ddd_rocketmq.config import RocketMqConfig
from pragmatic_ddd_rocketmq.consumer import ConsumerAccess, NativeConsumer
from pragmatic_ddd_rocketmq.dead_letters import DeadLetters
from pragmatic_ddd_rocketmq.errors import (
    NotConfirmedError,
    NotSentError,
    RejectedMessageError,
    translated,
)
from pragmatic_ddd_rocketmq.messages import (
    PROPERTIES,
    ReceivedMessage,
    checked_topic,
    event_type_of,
    outgoing,
    received,
)
from pragmatic_ddd_rocketmq.process import reject_after_fork
from pragmatic_ddd_rocketmq.producer import FIRST_SEND_TIMEOUT, NativeProducer
from pragmatic_ddd_rocketmq.topology import Routes

_logger = logging.getLogger(__name__)

_CHECK_TIMEOUT_SECONDS = 3.0

SEND_OK = Durability(
    name="send-ok",
    sent_means=(
        "The broker has returned SEND_OK: the message is in its memory and its operating system's "
        "cache, and on disk or on a replica only if the broker waits for that (flushDiskType, "
        "brokerRole)."
    ),
    survives_process_crash=True,
    survives_power_loss=False,
    survives_node_loss=False,
)


@attrs.define(eq=False)
class RocketMqEventManager(BrokerEventManager):
    """Publishes events to RocketMQ and delivers received events to subscribers.

    The aggregate id selects the queue, which keeps an aggregate's events in order. Subscribers run
    on the native client's threads, in queue order, and a retry blocks the queue. A retry in the
    same process skips the subscribers that have succeeded.

    Start it in the process that uses it, never before a fork. All processes of a consumer group
    must subscribe to the same topics, because a topic's queues are divided among all of them. New
    topics are discovered within 30 s.

    End a consuming service's ``main`` with ``leave_process``. Before librocketmq 2.2 a consumer
    keeps its queues until the process exits, and the next consumer waits up to a minute for them.

    Attributes:
        config: The connection and consumer settings.
        serializer: Serializes and deserializes events.
        topics: Resolves the topic of each event.
        metrics: Receives publish and consume counts.
        source: The CloudEvents ``source`` of every message.
    """

    config_prefix: ClassVar[str] = "rocketmq"

    config: RocketMqConfig = attrs.field(validator=of_type(RocketMqConfig))
    serializer: IEventSerializer = attrs.field(validator=implements(IEventSerializer))
    topics: ITopicResolver = attrs.field(validator=implements(ITopicResolver))
    _producer: NativeProducer | None = attrs.field(default=None, init=False)
    _consumer: NativeConsumer | None = attrs.field(default=None, init=False)
    _access: ConsumerAccess | None = attrs.field(default=None, init=False)
    _routes: Routes | None = attrs.field(default=None, init=False)
    _health: ClusterHealth = attrs.field(factory=ClusterHealth, init=False)

    @property
    def longest_call(self) -> dt.timedelta:
        """The send timeout, plus 1 s of waiting for the first send to a topic.

        Until a topic's route is known, a name server that accepts connections but never responds
        can add up to 37 s.
        """
        return self.config.send_msg_timeout + FIRST_SEND_TIMEOUT

    @property
    def side_by_side(self) -> int:
        return self.config.sends_side_by_side

    @property
    def durability(self) -> Durability:
        """The only profile. Stronger durability is a broker setting that clients cannot read."""
        return SEND_OK

    def start(self) -> None:
        """Connect, and start consuming if there are subscribers; see ``ILifecycle``.

        Raises:
            ConfigurationError: There are subscribers but no consumer group, or a subscriber's
                topic is unset or invalid.
            NativeLibraryError: The client or its library cannot be loaded.
            RocketMqStartError: The connection failed, the brokers deny the consumer access, or
                RocketMQ was started before this process was forked.
            SubscriptionError: A subscriber depends on one that does not exist.
        """
        reject_after_fork()
        super().start()

    @property
    def _consumer_group(self) -> str | None:
        return self.config.consumer_group

    def _checked_topic(self, topic: str) -> str:
        return checked_topic(topic)

    def _send(self, message: OutboxMessage, topic: str, addressee: Addressee) -> Receipt:
        if self._producer is None or self._routes is None:
            raise self._unavailable(message, topic)
        broker = self._routes.broker_of(topic, message.aggregate_id)
        if not self._health.allows_send(broker, topic):
            reason = f"not sent, because broker {broker} has not confirmed recent messages"
            raise PartitionUnavailableError(message.message_id, topic, reason)
        try:
            sent = outgoing(message, topic, addressee, source=self.source)
            receipt = self._producer.send(sent)
        except (RejectedMessageError, NotSentError, NotConfirmedError) as error:
            # The route may have arrived during the send.
            broker = self._routes.broker_of(topic, message.aggregate_id)
            if isinstance(error, NotConfirmedError) and self._health.record_failure(broker, topic):
                reason = f"broker {broker}: {error}"
                raise PartitionUnavailableError(message.message_id, topic, reason) from error
            raise translated(error, message.message_id, topic) from error
        self._health.record_confirmation(broker)
        return Receipt(f"{receipt.message_id} at offset {receipt.queue_offset} on {topic}")

    def _connect(self, consumed_topics: Sequence[str]) -> None:
        """Start producer and consumer, or neither."""
        name_servers = self.config.name_servers
        if self.config.check_at_start:
            name_servers.resolved().brokers(timeout_seconds=_CHECK_TIMEOUT_SECONDS)
        library = load_native_library(self.config.library_path, self.config.log_folder_path)
        producer = NativeProducer(
            library=library,
            name_servers=name_servers,
            group=self.config.producer_group,
            send_timeout=self.config.send_msg_timeout,
            credentials=self.config.credentials,
        )
        producer.start()
        self._routes = Routes(name_servers, self.config.credentials, self._health)
        self._producer = producer  # handlers may publish at once
        try:
            self._check_log_folder()
            self._consumer = self._started_consumer(library, producer, consumed_topics)
        except BaseException:
            self._producer = None
            producer.close(within=self.longest_call)
            raise

    def _check_log_folder(self) -> None:
        folder = self.config.log_folder_path
        if folder is not None and not any(folder.glob("*")):
            _logger.warning(
                "rocketmq.log-folder has no effect: librocketmq created no log file in %s. It "
                "uses the first folder set in a process, and release 2.2.0 always writes to "
                "~/logs/rocketmq-cpp",
                folder,
            )

    def _disconnect(self) -> None:
        """Let handlers finish, and publish while they do; then disconnect."""
        if self._access is not None:
            self._access.stop()
        if self._consumer is not None:
            self._consumer.close(within=self.config.shutdown_timeout)
        if self._producer is not None:
            self._producer.close(within=self.longest_call)

    def _started_consumer(
        self, library: NativeLibrary, producer: NativeProducer, topics: Sequence[str]
    ) -> NativeConsumer | None:
        group = self.config.consumer_group
        if not topics or group is None:
            return None
        redeliveries = Redeliveries(
            max_attempts=self.config.max_reconsume_times + 1,
            first_pause=self.config.reconsume_backoff_base,
            longest_pause=self.config.reconsume_backoff_cap,
        )
        consumption = self._consumption_of(group, producer)

        def handle(message: ReceivedMessage, is_last: bool) -> None:  # noqa: FBT001  # a callback
            consumption.handle(
                event_type_of(message),
                lambda: received(message),
                key=message.message_id,
                final=is_last,
                where=message.where,
            )

        consumer = NativeConsumer(
            library=library,
            name_servers=self.config.name_servers,
            group=group,
            topics=topics,
            retries=RetryingHandler(
                handle=handle,
                dead_letter=DeadLetters(producer=producer, group=group).send,
                redeliveries=redeliveries,
                key=lambda message: message.message_id,
                describe=lambda message: message.where,
                logger=_logger,
            ),
            properties=PROPERTIES,
            threads=self.config.consumer_threads,
            credentials=self.config.credentials,
            shutdown_timeout=self.config.shutdown_timeout,
        )
        self._access = ConsumerAccess(
            name_servers=self.config.name_servers,
            group=group,
            topics=topics,
            credentials=self.config.credentials,
        )
        self._access.start()
        try:
            consumer.start()
        except BaseException:
            self._access.stop()
            raise
        return consumer

    def _consumption_of(self, group: str, producer: NativeProducer) -> EventConsumption:
        level = self.config.default_delay_level

        def delay(event: ReceivedEvent, _: Subscriber) -> None:
            producer.send(
                outgoing(
                    event.message,
                    event.topic,
                    event.addressee,
                    source=self.source,
                    delay_level=level,
                )
            )

        return self._consumption(group, delay=delay if level > 0 else None)
