"""A program's own broker adapter, with only the members that 1.0.0rc1 required. It only sends."""

import datetime as dt
from collections.abc import Callable, Sequence

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import (
    Addressee,
    BrokerEventManager,
    ConfigurableTopicResolver,
)
from pragmatic_ddd.ports import Durability, IEventSerializer, OutboxMessage, Receipt


class CustomBroker(BrokerEventManager):
    config_prefix = "custom"
    longest_call = dt.timedelta(seconds=1)
    side_by_side = 1
    durability = Durability(
        name="none",
        sent_means="The event has a receipt.",
        survives_process_crash=False,
        survives_power_loss=False,
        survives_node_loss=False,
    )
    _consumer_group = "shop"

    def _checked_topic(self, topic: str) -> str:
        return topic

    def _send(self, message: OutboxMessage, topic: str, addressee: Addressee) -> Receipt:
        return Receipt(f"{self.config_prefix}:{topic}")

    def _connect(self, consumed_topics: Sequence[str]) -> None: ...

    def _disconnect(self) -> None: ...


def topics_with(default: str, **by_event: str) -> ConfigurableTopicResolver:
    settings = {f"event.topic.{name}": topic for name, topic in by_event.items()}
    settings["event.topic.default"] = default
    return ConfigurableTopicResolver(MappingConfigurationSource(settings))


def custom_broker(
    topic: str, kind: type[CustomBroker] = CustomBroker
) -> Callable[[IEventSerializer], CustomBroker]:
    """Return a value for ``event_manager=``."""
    return lambda serializer: kind(serializer, topics_with(topic))
