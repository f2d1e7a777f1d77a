"""A small shop on RocketMQ: its event manager and its messages."""

import time
import uuid
from typing import Any

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_rocketmq.client import NativeLibrary, load_native_library
from pragmatic_ddd_rocketmq.config import RocketMqConfig
from pragmatic_ddd_rocketmq.errors import NotConfirmedError, NotSentError
from pragmatic_ddd_rocketmq.event_manager import RocketMqEventManager
from pragmatic_ddd_rocketmq.messages import MAX_DELAY_LEVEL, OutgoingMessage
from pragmatic_ddd_rocketmq.producer import NativeProducer
from pragmatic_ddd_rocketmq.topology import NameServers
from tests.support import servers
from tests.support.shops.events import (
    OrderPaid,  # noqa: F401  # a test that takes any shop uses shop.OrderPaid
    ShopSerializer,
)

_WARM_UP_SECONDS = 20


def unique(name: str) -> str:
    """Return a name that no other test and no other run uses."""
    return f"{name}-{uuid.uuid4().hex[:12]}"


def a_config(**changes: Any) -> RocketMqConfig:  # noqa: ANN401
    """Return the settings for the tests' broker, and with ``sender="native"`` for their library."""
    settings: dict[str, Any] = {"name_server": servers.rocketmq_name_server()}
    if changes.get("sender") == "native":
        library = servers.rocketmq_library()
        settings["library"] = str(library) if library else None
        settings["log_folder"] = "build/rocketmq-client-logs"
    return RocketMqConfig(**{**settings, **changes})


def an_event_manager(topic: str, **changes: Any) -> RocketMqEventManager:  # noqa: ANN401
    topics = ConfigurableTopicResolver(MappingConfigurationSource({"event.topic.default": topic}))
    return RocketMqEventManager(a_config(**changes), ShopSerializer(), topics)


def a_library() -> NativeLibrary:
    config = a_config(sender="native")
    return load_native_library(config.library_path, config.log_folder_path)


def name_servers() -> NameServers:
    return NameServers.parse(servers.rocketmq_name_server())


def warm_up(sender: NativeProducer | RocketMqEventManager, *topics: str) -> None:
    """Have it connect, and learn the way to the topics, before the test sends to them.

    A client asks for the route of a topic when it sends there first, and its own heartbeat may
    be in the way while it connects. On a busy machine that send fails now and then, with "No
    route info" whatever was the cause. An outbox sends again; a test would be unsure.

    Args:
        sender: It has been started.
        topics: Where a producer will send to; an event manager's topic is known.
    """
    producer = sender._producer if isinstance(sender, RocketMqEventManager) else sender
    assert producer is not None
    if isinstance(sender, RocketMqEventManager):
        topics = (sender.topics.resolve("shop.order.paid"), *topics)
    for topic in topics or ("warm-up",):
        _send_for_much_later(producer, topic)


def _send_for_much_later(producer: NativeProducer, topic: str) -> None:
    """Send what the broker keeps elsewhere for hours: the topic stays as empty as it was."""
    deadline = time.monotonic() + _WARM_UP_SECONDS
    message = a_message(topic=topic, delay_level=MAX_DELAY_LEVEL)
    while True:
        try:
            producer.send(message)
        except (NotConfirmedError, NotSentError) as error:
            if time.monotonic() > deadline:
                raise AssertionError(f"the broker does not confirm: {error}") from error
            time.sleep(0.05)
        else:
            return


def a_stored_event(**changes: Any) -> OutboxMessage:  # noqa: ANN401
    fields: dict[str, Any] = {
        "message_id": unique("event"),
        "aggregate_type": "shop.order",
        "aggregate_id": "order-1",
        "aggregate_version": 3,
        "event_index": 1,
        "event_type": "shop.order.paid",
        "event_version": 1,
        "payload": b'{"aggregate_id": "order-1", "total": 5}',
        "headers": {},
    }
    return OutboxMessage(**{**fields, **changes})


def a_message(**changes: Any) -> OutgoingMessage:  # noqa: ANN401
    fields: dict[str, Any] = {
        "topic": "shop-events",
        "body": b"{}",
        "sharding_key": "order-1",
        "key": "event-1",
        "tag": "shop.order.paid",
    }
    return OutgoingMessage(**{**fields, **changes})
