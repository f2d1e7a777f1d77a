"""A program's own topic resolver need not know the events that the service only receives."""

import pytest

from tests.support.durable.service import Echo, Step, publish

pytestmark = pytest.mark.service("redis")


def test_a_worker_starts_whatever_the_resolver_raises(shop):
    class WithoutEcho:
        def resolve(self, event_type, *, subscriber=None):
            if event_type == Echo.event_type:
                raise ValueError(f"no topic for {event_type}")
            return shop.topic

    shop.subscribers = {"ledger": [Step]}
    app = shop.app(topic=WithoutEcho())
    app.subscriber("echoes", event_type=Echo, topic=f"{shop.topic}-foreign")(lambda _: None)

    with app:
        publish(app, "a1", Step)
        shop.drain(app)

    assert shop.handled["ledger"] == ["a1"]
