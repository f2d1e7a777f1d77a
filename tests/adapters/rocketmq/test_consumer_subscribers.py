"""Consumers in their own processes, beyond the broker contract."""

from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest

from pragmatic_ddd_rocketmq import RocketMqEventManager
from tests.adapters.rocketmq.unreadable_messages import dead_letters, send_raw
from tests.services.admin import create_topic
from tests.services.rocketmq_messages import stored_messages
from tests.support import child
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import unique

_PROGRAMS = "tests.adapters.rocketmq.programs.consumer_subscribers"

pytestmark = pytest.mark.service("rocketmq")


@pytest.mark.slow
@pytest.mark.parametrize("sender", ["builtin", "native"])
def test_the_events_of_an_aggregate_arrive_in_order(
    events: RocketMqEventManager, topic: str
) -> None:
    """2,000 messages of 50 aggregates, sent from 8 threads, read by another process."""
    lanes = [[f"order-{number}" for number in range(first, 50, 8)] for first in range(8)]

    def send(aggregates: list[str]) -> None:
        for total in range(40):
            for aggregate in aggregates:
                events.publish(OrderPaid(aggregate_id=aggregate, total=total))

    with child.started(f"{_PROGRAMS}:show_events", topic) as consumer:
        consumer.wait_for_line("started")
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(send, lanes))
        consumer.wait_for(lambda lines: sum(line.startswith("paid") for line in lines) >= 2000)

    arrived = defaultdict(list)
    for line in consumer.output:
        if line.startswith("paid"):
            _, aggregate, total = line.split()
            arrived[aggregate].append(int(total))
    assert len(arrived) == 50
    assert all(totals == list(range(40)) for totals in arrived.values())


@pytest.mark.parametrize("sender", ["builtin", "native"])
def test_a_dead_letter_records_its_origin_and_error(topic, sender):
    group = unique("warehouse")
    create_topic(f"{group}-dead-letter", 1)
    # Only gRPC rejects these control characters, so the letter must keep them.
    properties = {"ce_source": "/a\x85b", "KEYS": "event\x801", "TAGS": OrderPaid.event_type}
    body = b'{"aggregate_id":"order-1"}'
    send_raw(topic, OrderPaid.event_type, "event-1", body, properties=properties)

    with child.started(f"{_PROGRAMS}:fail_always", topic, group, sender) as consumer:
        consumer.wait_for_line("was dead-lettered")

    (original,) = stored_messages(topic)
    (letter,) = dead_letters(group, 1).values()
    assert letter.body == original.body
    for name in ("TAGS", "KEYS", "ce_id", "ce_type", "ce_source"):
        assert letter.properties[name] == original.properties[name]
    assert letter.properties["dead_letter_topic"] == topic
    assert letter.properties["dead_letter_queue"] == str(original.queue)
    assert letter.properties["dead_letter_offset"] == "0"
    assert letter.properties["dead_letter_attempts"] == "1"
    assert "out of stock: Größe 😀" in letter.properties["dead_letter_error"]
    assert "dead_letter_altered" not in letter.properties


@pytest.mark.slow
def test_hanging_handler_does_not_block_process_exit(
    events: RocketMqEventManager, topic: str
) -> None:

    with child.started(f"{_PROGRAMS}:hang", topic) as consumer:
        consumer.wait_for_line("started")
        events.publish(OrderPaid(aggregate_id="order-1"))
        consumer.wait_for_line("begin")
        consumer.tell("")
        line = consumer.wait_for_line("still running")
        assert line.startswith("ERROR")
        assert consumer.end() == 0
