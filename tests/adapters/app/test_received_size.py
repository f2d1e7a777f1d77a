"""A received event above the size limit becomes a dead letter, and the next event is handled."""

import secrets

import pytest
import sqlalchemy as sa

from examples.nats_adapter import NatsEventManager
from pragmatic_ddd.application.consumer import BrokerAdapterConfig
from pragmatic_ddd.errors import EventSerializationError
from tests.adapters.app.shop import Base, Paid, an_app
from tests.support import servers
from tests.support.shops.redis import OrderPaid, a_client, a_stored_event, an_event_manager, entries
from tests.support.waiting import eventually

MIB = 1024 * 1024


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    yield engine
    engine.dispose()


@pytest.fixture
def client():
    with a_client(servers.redis_url()) as client:
        yield client


@pytest.fixture
def topic(client):
    name = f"sized-{secrets.token_hex(6)}"
    yield name
    client.delete(name, f"{name}-dead-letter")


def send(topic, *sizes, event_type=OrderPaid.event_type):
    """Send events whose aggregate ids are their sizes."""
    with an_event_manager(topic, largest_body_bytes=20 * MIB) as events:
        for size in sizes:
            payload = (b'{"aggregate_id": "%d"}' % size).ljust(size)
            stored = a_stored_event(
                message_id=secrets.token_hex(),
                aggregate_id=str(size),
                event_type=event_type,
                payload=payload,
            )
            events.publish_stored(stored)


@pytest.mark.service("redis")
@pytest.mark.parametrize(
    ("settings", "limit"), [({}, 8 * MIB), ({"redis.largest-body-bytes": 9 * MIB}, 9 * MIB)]
)
def test_an_application_dead_letters_a_larger_event(engine, client, topic, settings, limit):
    handled = []
    app = an_app(
        engine,
        broker=servers.redis_url(),
        topic=topic,
        group=topic,
        settings=settings,
        events=[OrderPaid],
    )
    app.subscriber("stock", event_type=OrderPaid, topic=topic)(handled.append)
    Base.metadata.create_all(engine)

    with app:
        send(topic, limit + 1, event_type="shop.of-no-interest")
        send(topic, limit + 1, limit, 100)
        eventually(lambda: len(handled) >= 2, seconds=60)

    assert {event.aggregate_id for event in handled} == {str(limit), "100"}
    (letter,) = entries(client, f"{topic}-dead-letter")
    assert len(letter[b"data"]) == limit + 1
    assert b"increase largest-body-bytes" in letter[b"dead_letter_error"]


@pytest.mark.service("redis")
def test_an_event_manager_dead_letters_a_larger_event(client, topic):
    handled = []
    events = an_event_manager(topic, consumer_group=topic)
    events.register_subscriber("stock", OrderPaid, handled.append)

    with events:
        send(topic, 8 * MIB + 1, 100)
        eventually(lambda: handled, seconds=60)

    assert [event.aggregate_id for event in handled] == ["100"]
    assert client.xlen(f"{topic}-dead-letter") == 1


def test_an_adapter_without_a_limit_commits_only_what_it_receives(engine):
    class Unlimited(NatsEventManager):
        def __init__(self, serializer):
            super().__init__(serializer, "nats://127.0.0.1:1")  # never started
            self.config = BrokerAdapterConfig()

    app = an_app(engine, event_manager=Unlimited, topic="orders", largest_payload_bytes=20 * MIB)
    event = Paid(aggregate_id="1", cents=5, note="x" * 8 * MIB)

    with pytest.raises(EventSerializationError, match="increase largest_body_bytes"):
        app.outbox.encoding.encode(event, aggregate_type="app.order")
