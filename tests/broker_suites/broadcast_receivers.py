"""A simulated external system that receives envelopes in the messenger contract tests."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

from pragmatic_ddd.application.broadcast import IntegrationEvent, envelope_of
from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.ports import AggregateMessageEnvelope, IEventManager, ITopicResolver
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.waiting import eventually

Received = Callable[[str, int], list[AggregateMessageEnvelope]]
ManagerAt = Callable[[ITopicResolver, OrjsonEventSerializer], IEventManager]

_PATIENCE_SECONDS = 60.0


class TheirOrderPaid(IntegrationEvent, name="shop.order-paid", version=2):
    """The receiver's own class for the contract's ``an_envelope``."""

    total: str
    note: str


def serializer() -> OrjsonEventSerializer:
    registry = EventTypeRegistry(TheirOrderPaid)
    registry.register_upcaster(TheirOrderPaid, 1, lambda payload: payload)
    return OrjsonEventSerializer(registry)


def topic_resolver(topic: str) -> ConfigurableTopicResolver:
    return ConfigurableTopicResolver(MappingConfigurationSource({"event.topic.default": topic}))


@contextmanager
def receivers(topics: Sequence[str], manager_at: ManagerAt) -> Iterator[Received]:
    """Consume each topic in a separate group, with event managers that the caller creates."""
    came: dict[str, list[AggregateMessageEnvelope]] = {topic: [] for topic in topics}

    def received(topic: str, count: int) -> list[AggregateMessageEnvelope]:
        eventually(
            lambda: len(came[topic]) >= count,
            lambda: f"{len(came[topic])} of {count} came to {topic}",
            seconds=_PATIENCE_SECONDS,
        )
        return list(came[topic])

    with ExitStack() as running:
        for topic, envelopes in came.items():
            manager = manager_at(topic_resolver(topic), serializer())
            manager.register_subscriber("keep", TheirOrderPaid, _kept_in(envelopes))
            running.enter_context(manager)
        yield received


def _kept_in(envelopes: list[AggregateMessageEnvelope]) -> Callable[[TheirOrderPaid], None]:
    return lambda event: envelopes.append(envelope_of(event))
