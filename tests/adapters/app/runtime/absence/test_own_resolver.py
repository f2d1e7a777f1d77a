"""A program's own topic resolver need not know the routes that its process never uses."""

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


def test_doctor_of_a_writer_needs_no_topics_for_subscribers(shop):
    class WithoutSubscribers:
        def resolve(self, event_type, *, subscriber=None):
            return {None: shop.topic}[subscriber]

    shop.subscribers = {"ledger": [Step]}
    app = shop.app(topic=WithoutSubscribers(), roles="write")

    topics = next(result for result in app.run_checks() if result.check == "topics")

    assert (topics.skip_reason, list(topics.findings)) == (None, [])
