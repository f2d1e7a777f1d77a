"""The broker interface."""

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.ports import IEventManager, IEventMetrics, IEventSerializer


@attrs.frozen(kw_only=True)
class Lane:
    """The settings that one process needs to send or receive.

    Attributes:
        topic: The topic of all the run's events.
        group: The consumer group, or ``None`` in a process that only sends.
        folder: Receives the client's logs and other files.
    """

    topic: str
    group: str | None = None
    folder: str


class Broker(ABC):
    """A broker and its client.

    Attributes:
        name: Its name in reports.
        services: The services that it needs, by their names in ``tests/services``.
        victim: The service that is killed in the middle of a run.
        url: The ``broker`` argument of an ``Application``.
        manager: The class of its event manager.
        config: The class of that manager's settings.
        address: The setting that gives that class its address.
        settings: For an ``Application`` whose messages are taken over soon after it stops.
        one_attempt: Settings with which the first failure dead-letters a message.
        takeover_seconds: How long a takeover may take despite ``settings``.
    """

    name: str
    services: Sequence[str]
    victim: str
    url: str
    manager: type[IEventManager]
    config: Any  # its class differs by adapter
    address: Mapping[str, str]
    settings: Mapping[str, object]
    one_attempt: Mapping[str, object]
    takeover_seconds: float = 0

    @property
    def python(self) -> Path:
        """The interpreter whose environment has the client."""
        return Path(sys.executable)

    @abstractmethod
    def create_topic(self, topic: str) -> None:
        """Create a topic that keeps each aggregate's order, if the broker needs that."""

    def create_group(self, group: str) -> None:  # noqa: B027  # most brokers make it themselves
        """Create a consumer group, if the broker needs that."""

    def wire_by_hand(
        self,
        serializer: IEventSerializer,
        *,
        topic: str,
        group: str,
        settings: Mapping[str, object],
        **options: object,
    ) -> Any:  # noqa: ANN401  # its class differs by adapter
        """Return an event manager, not yet started, with the settings of an ``Application``."""
        group_key = f"{self.name.replace('_', '-')}.consumer-group"
        names = {"event.topic.default": topic, group_key: group}
        source = MappingConfigurationSource({**self.address, **self.settings, **names, **settings})
        topics = ConfigurableTopicResolver(source)
        create: Callable[..., IEventManager] = self.manager
        return create(self.config.bind(source), serializer, topics, **options)

    @abstractmethod
    def events(
        self, lane: Lane, serializer: IEventSerializer, metrics: IEventMetrics
    ) -> IEventManager:
        """Return an event manager, not yet started."""
