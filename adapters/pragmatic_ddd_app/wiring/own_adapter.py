"""Gives a program's ``BrokerAdapter`` the topics, group and source that a built-in one gets."""

from collections.abc import Callable
from typing import TYPE_CHECKING, cast

import attrs

from pragmatic_ddd.application.configuration import (
    LayeredConfigurationSource,
    MappingConfigurationSource,
)
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.application.events.broker import broker_manager_of
from pragmatic_ddd.application.events.wire_format import DEFAULT_SOURCE
from pragmatic_ddd.application.inputs.arguments import check_port
from pragmatic_ddd.ports import IConfigurationSource, ITopicResolver

if TYPE_CHECKING:
    from pragmatic_ddd.application.consumer import BrokerAdapter

_ADAPTER_MODULE = "pragmatic_ddd.application.consumer.adapter"


def adapter_of(manager: object) -> "BrokerAdapter | None":
    """Return the ``BrokerAdapter`` that an event manager is, or wraps."""
    inner = broker_manager_of(manager)
    # Not isinstance, which would make every application import that class.
    is_adapter = any(base.__module__ == _ADAPTER_MODULE for base in type(inner).__mro__)
    return cast("BrokerAdapter", inner) if is_adapter else None


@attrs.frozen
class TopicsInPorts:
    """Stands for the ``ITopicResolver`` of a container that has a custom event manager.

    Only a ``BrokerAdapter`` needs it resolved. Any other one gets it from the program or from punq.
    """

    resolver: Callable[[], object]


@attrs.frozen(kw_only=True)
class AdapterRouting:
    """The application's arguments and settings for an adapter.

    Attributes:
        topic: The argument ``topic``.
        group: The argument ``group``.
        default_group: The service's name.
        source: The CloudEvents source.
        settings: The application's settings.
    """

    topic: str | ITopicResolver | TopicsInPorts | None
    group: str | None
    default_group: str | None
    source: str
    settings: IConfigurationSource

    def apply_to(self, adapter: "BrokerAdapter") -> None:
        """Complete an adapter. It keeps its own topics and group unless an argument names them."""
        from pragmatic_ddd.application.consumer.adapter import NO_TOPICS

        if self.topic is not None or adapter.topics is NO_TOPICS:
            adapter.topics = self._topics()
        if adapter.source == DEFAULT_SOURCE:
            adapter.source = self.source
        setting = self.settings.get(f"{adapter.config_prefix}.consumer-group")
        group = self.group or adapter.config.consumer_group or setting or self.default_group
        adapter.config = attrs.evolve(adapter.config, consumer_group=cast("str | None", group))

    def _topics(self) -> ITopicResolver:
        topic = self.topic.resolver() if isinstance(self.topic, TopicsInPorts) else self.topic
        if topic is not None and not isinstance(topic, str):
            check_port("topic", topic, ITopicResolver)
            return cast("ITopicResolver", topic)
        given = {} if topic is None else {"event.topic.default": topic}
        argument = MappingConfigurationSource(given, name="the argument topic")
        return ConfigurableTopicResolver(LayeredConfigurationSource([argument, self.settings]))
