"""The names of destinations are a stored format."""

import pytest

from pragmatic_ddd.application.outbox import OutboxRelayConfig
from pragmatic_ddd.application.outbox.destination.identity import destination_of
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.custom_broker import CustomBroker, topics_with

SERIALIZER = OrjsonEventSerializer(EventTypeRegistry())


class Nats(CustomBroker):
    config_prefix = "nats"


class Grpc(CustomBroker):
    config_prefix = "rocketmq-grpc"


class Forwarding:
    def __init__(self, inner):
        self._inner = inner

    def __getattr__(self, name):
        return getattr(self._inner, name)


class OwnResolver:
    def resolve(self, event_type, *, subscriber=None):
        return event_type


@pytest.mark.parametrize(
    ("create", "name"),
    [
        (lambda: InMemoryEventManager(SERIALIZER), "no-broker"),
        (lambda: Nats(SERIALIZER, topics_with("orders", paid="payments")), "nats:orders"),
        (lambda: Forwarding(Nats(SERIALIZER, topics_with("orders"))), "nats:orders"),
        (lambda: Nats(SERIALIZER, OwnResolver()), "nats"),
        (lambda: Grpc(SERIALIZER, topics_with("orders")), "rocketmq:orders"),
        (object, "custom"),
    ],
)
def test_the_name_of_an_event_manager(create, name):
    named = OutboxRelayConfig(destination="production")

    assert destination_of(create(), OutboxRelayConfig()).name == name
    assert destination_of(create(), named).name == f"{name}@production"
