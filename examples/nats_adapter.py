"""A broker adapter for NATS JetStream. Copy it, and run pip install "nats-py>=2.15".

A topic is a stream, and each of its partitions is a subject, such as ``shop.0``. A consumer group
has one durable consumer for each partition. Names of topics and groups must not contain a dot.
"""

import contextlib
import logging

from nats import errors
from nats.aio.client import Client
from nats.js import JetStreamContext
from nats.js.api import ConsumerConfig, StreamConfig
from nats.js.errors import (
    APIError,
    NoStreamResponseError,
    NotFoundError,
    ServiceUnavailableError,
)

from pragmatic_ddd import IEventSerializer
from pragmatic_ddd.application.consumer import BrokerAdapter, BrokerAdapterConfig, WireMessage

logger = logging.getLogger(__name__)

NOT_CLUSTERED = 10074  # the error code of a single server that is asked for replicas


async def log_error(error: Exception) -> None:
    logger.info("NATS client: %r", error)  # the library warns when a call fails


class NatsEventManager(BrokerAdapter):
    config_prefix = "nats"
    connection_errors = (
        errors.ConnectionClosedError,
        errors.StaleConnectionError,
        ServiceUnavailableError,  # JetStream is full, or has no leader
        NoStreamResponseError,  # the stream's server is down
    )

    def __init__(self, serializer: IEventSerializer, url: str) -> None:
        # By default, NATS accepts 1 MiB in all, of which the headers can have 64 KiB.
        config = BrokerAdapterConfig(
            partitions=4, largest_body_bytes=900_000, largest_header_bytes=58_000
        )
        super().__init__(serializer, config)
        self.url = url

    async def connect(self) -> None:
        self.client = Client()
        self.jetstream = self.client.jetstream()
        self.subscriptions: dict[tuple[str, int], JetStreamContext.PullSubscription] = {}
        try:
            await self.client.connect(
                self.url,
                allow_reconnect=False,  # the library reconnects
                max_reconnect_attempts=1,  # this also limits the first connection
                reconnect_time_wait=0,
                error_cb=log_error,
            )
        except BaseException:
            await self.client.close()
            raise

    async def disconnect(self) -> None:
        await self.client.close()

    async def send(self, topic: str, partition: int, message: WireMessage) -> str:
        subject = f"{topic}.{partition}"
        headers = dict(message.headers)
        try:
            stored = await self.jetstream.publish(subject, message.body, headers=headers)
        except NoStreamResponseError:
            with contextlib.suppress(APIError):  # the stream is offline
                if not await self.has_topic(topic):  # not an outage, which would stop all topics
                    raise LookupError(f"stream {topic} does not exist") from None
            raise
        return f"{stored.stream}:{stored.seq}"

    async def subscribe(self, topic: str, partition: int, group: str) -> None:
        # One unacknowledged message at a time keeps the order among several workers. If its worker
        # dies, another one receives it after ack_wait seconds.
        in_order = ConsumerConfig(max_ack_pending=1, ack_wait=5)
        subscription = await self.jetstream.pull_subscribe(
            f"{topic}.{partition}", durable=f"{group}-{partition}", stream=topic, config=in_order
        )
        existing = (await subscription.consumer_info()).config
        if existing.max_ack_pending != 1:  # the client configures only a new consumer
            await self.jetstream.add_consumer(topic, existing, max_ack_pending=1)
        self.subscriptions[topic, partition] = subscription

    async def receive(self, topic: str, partition: int, group: str) -> list[WireMessage]:  # noqa: ARG002
        subscription = self.subscriptions[topic, partition]
        try:
            (raw,) = await subscription.fetch(timeout=0.5)
        except TimeoutError:
            # This raises if the server is silent or the group is gone.
            await subscription.consumer_info()
            return []
        # A dead letter must not repeat the publisher's instructions to the server.
        all_headers = (raw.headers or {}).items()
        headers = {name: value for name, value in all_headers if not name.startswith("Nats-")}
        return [WireMessage(headers, raw.data, id=str(raw.metadata.sequence.stream), handle=raw)]

    async def acknowledge(self, message: WireMessage) -> None:
        await message.handle.ack_sync(timeout=self.config.timeout.total_seconds())

    async def release(self, message: WireMessage) -> None:
        await message.handle.nak()

    async def has_topic(self, topic: str) -> bool:
        try:
            await self.jetstream.stream_info(topic)
        except NotFoundError:
            return False
        return True

    async def create_topic(self, topic: str) -> None:
        # The stream grows until you give it a max_age, which also deletes unread messages.
        stream = StreamConfig(name=topic, subjects=[f"{topic}.*"])
        try:
            await self.jetstream.add_stream(stream, num_replicas=3)
        except APIError as error:
            if error.err_code != NOT_CLUSTERED:
                raise
            await self.jetstream.add_stream(stream)
