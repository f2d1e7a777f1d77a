"""Each adapter recognises a redriven dead letter, so that a watermark inbox handles it."""

import pytest

from pragmatic_ddd.application.inbox import arrival_of, once
from pragmatic_ddd_local import InMemoryWatermarkInbox
from tests.compat.brokers import RabbitMq, eventually, publish
from tests.compat.sample import ENCODING, billed, released


def test_a_redriven_dead_letter_is_handled_once(broker):
    handled, delivered, failing = [], [], {2}

    def handle(event, _):
        if event.aggregate_version in failing:
            raise RuntimeError("handler failed")
        handled.append(event.aggregate_version)

    subscriber = once(InMemoryWatermarkInbox(), "billing", handle)

    def consume(event):
        subscriber(event)
        delivered.append(event.aggregate_version)

    events = [billed("a", version).placed_at(version, 0) for version in (1, 2, 2, 3)]
    publish(
        broker.start(consume), [ENCODING.encode(event, aggregate_type="a.b") for event in events]
    )
    eventually(lambda: 3 in handled and len(broker.read(broker.dead_letters)) >= 2)

    failing.clear()
    broker.redrive(consume)

    eventually(lambda: delivered.count(2) >= 2)
    assert handled == [1, 3, 2]


@pytest.mark.service("rabbitmq")
@pytest.mark.parametrize(("suffix", "is_redriven"), [("-old", True), ("-delay-1", False)])
def test_what_rabbitmq_dead_letters_is_a_redrive_unless_it_was_delayed(suffix, is_redriven):
    handled = []
    with RabbitMq() as broker:
        broker.start(handled.append)
        queue = broker.group + suffix
        arguments = {"x-message-ttl": 1, "x-dead-letter-exchange": broker.group}
        broker.channel.queue_declare(queue, exclusive=True, arguments=arguments)
        broker.channel.queue_bind(queue, broker.topic, "expiring")

        broker.send({**released("0.1.0", "rabbitmq")["events"][1], "key": "expiring"})
        eventually(lambda: handled)

    assert arrival_of(handled[0], "billing").redriven is is_redriven
