"""Gives a program's ``BrokerAdapter`` the topics and the group that a built-in one gets."""

from typing import cast

import attrs

from pragmatic_ddd.application.configuration import (
    LayeredConfigurationSource,
    MappingConfigurationSource,
)
from pragmatic_ddd.application.consumer.adapter import NO_TOPICS, BrokerAdapter
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.application.events.wire_format import DEFAULT_SOURCE
from pragmatic_ddd.application.inputs.arguments import check_port
from pragmatic_ddd.ports import IConfigurationSource, ITopicResolver
from pragmatic_ddd_app.wiring.brokers import Routing, TopicsInPorts


def complete_adapter(
    adapter: BrokerAdapter, routing: Routing, source: str, settings: IConfigurationSource
) -> None:
    """Set the topics, group and source. The adapter keeps its own unless an argument names them."""
    if routing.topic is not None or adapter.topics is NO_TOPICS:
        adapter.topics = _topics(routing, settings)
    if adapter.source == DEFAULT_SOURCE:
        adapter.source = source
    setting = settings.get(f"{adapter.config_prefix}.consumer-group")
    group = routing.group or adapter.config.consumer_group or setting or routing.default_group
    adapter.config = attrs.evolve(adapter.config, consumer_group=cast("str | None", group))


def _topics(routing: Routing, settings: IConfigurationSource) -> ITopicResolver:
    topic = routing.topic.resolver() if isinstance(routing.topic, TopicsInPorts) else routing.topic
    if topic is not None and not isinstance(topic, str):
        check_port("topic", topic, ITopicResolver)
        return cast("ITopicResolver", topic)
    given = {} if topic is None else {"event.topic.default": topic}
    argument = MappingConfigurationSource(given, name="the argument topic")
    return ConfigurableTopicResolver(LayeredConfigurationSource([argument, settings]))
