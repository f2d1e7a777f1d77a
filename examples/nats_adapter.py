"""A broker adapter for NATS JetStream. Copy it, and run pip install "nats-py>=2.15".

A topic is a stream, and each of its partitions is a subject, such as ``shop.0``. A consumer group
has one durable consumer for each partition. Names of topics and groups must not contain a dot.
"""

import logging

from nats import errors
from nats.aio.client import Client
from nats.js import JetStreamContext
from nats.js.api import ConsumerConfig
from nats.js.errors import NotFoundError, ServiceUnavailableError

from pragmatic_ddd import IEventSerializer
from pragmatic_ddd.application.consumer import BrokerAdapter, BrokerAdapterConfig, WireMessage

logger = logging.getLogger(__name__)


async def log_error(error: Exception) -> None:
    logger.info("NATS client: %r", error)  # the library warns when a call fails


class NatsEventManager(BrokerAdapter):
    config_prefix = "nats"
    connection_errors = (
        errors.ConnectionClosedError,
        errors.StaleConnectionError,
        ServiceUnavailableError,  # JetStream is full, or has no leader
    )

    def __init__(self, serializer: IEventSerializer, url: str) -> None:
        # By default, NATS accepts 1 MiB for the body and the headers together.
        super().__init__(serializer, BrokerAdapterConfig(partitions=4, largest_body_bytes=900_000))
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
        stored = await self.jetstream.publish(subject, message.body, headers=dict(message.headers))
        return f"{stored.stream}:{stored.seq}"

    async def subscribe(self, topic: str, partition: int, group: str) -> None:
        # One unacknowledged message at a time keeps the order among several workers. If its worker
        # dies, another one receives it after ack_wait seconds.
        in_order = ConsumerConfig(max_ack_pending=1, ack_wait=5)
        self.subscriptions[topic, partition] = await self.jetstream.pull_subscribe(
            f"{topic}.{partition}", durable=f"{group}-{partition}", stream=topic, config=in_order
        )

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
        await self.jetstream.add_stream(name=topic, subjects=[f"{topic}.*"])
