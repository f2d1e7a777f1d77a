"""The topics that an application uses, for ``doctor`` and ``topics create``."""

from collections.abc import Sequence
from typing import Any

import attrs

from pragmatic_ddd.application.events.wire_format import DEFAULT_SOURCE
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.ports import IEventManager, IEventSerializer
from pragmatic_ddd_app.brokers import Broker
from pragmatic_ddd_app.subscribers import Subscription


@attrs.frozen(kw_only=True)
class TopicUse:
    """What an application publishes and consumes. Its event manager need not be started."""

    events: Sequence[type[DomainEvent]]
    subscriptions: Sequence[Subscription]
    broker: Broker | None
    manager: IEventManager
    serializer: IEventSerializer

    def names(self) -> list[str]:
        """Return the event topics, or raise ``PragmaticError`` if an event has no valid one."""
        resolver = getattr(self.manager if self.broker is None else self.broker, "topics", None)
        routes: list[tuple[str, str | None]] = [(one.event_type, None) for one in self.events]
        routes += [
            (event.event_type, one.name)
            for one in self.subscriptions
            for event in self.events
            if issubclass(event, tuple(one.event_types))
        ]
        return sorted({resolver.resolve(name, subscriber=to) for name, to in routes if resolver})

    def administrator(self) -> Any:  # noqa: ANN401  # its methods are optional
        """Return the event manager, without a consumer group if nothing is consumed."""
        if self.broker is None or self.subscriptions:
            return self.manager
        config = attrs.evolve(self.broker.config, consumer_group=None)
        publisher = attrs.evolve(self.broker, config=config)
        return publisher.event_manager(self.serializer, NoMetrics(), DEFAULT_SOURCE)
