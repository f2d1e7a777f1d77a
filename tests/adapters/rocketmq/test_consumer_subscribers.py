"""Consumers in their own processes, mostly native, beyond the broker contract."""

from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest

from pragmatic_ddd_rocketmq import RocketMqEventManager
from tests.adapters.rocketmq import child
from tests.adapters.rocketmq.shop import (
    OrderPaid,
    unique,
)
from tests.adapters.rocketmq.unreadable_messages import dead_letters, send_raw
from tests.services.admin import create_consumer_group, create_topic
from tests.services.rocketmq_messages import stored_messages

pytestmark = pytest.mark.service("rocketmq")


def a_consumer(topic, wiring, *, group=None, settings="", consumer="native"):
    """Return a service that consumes until its standard input says so."""
    return f"""
import logging
logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="%(levelname)s %(message)s")
from pragmatic_ddd_rocketmq import leave_process
lock = threading.Lock()
def say(*words):
    with lock:
        print(*words, flush=True)
events = an_event_manager(
    {topic!r}, consumer={consumer!r}, consumer_group={group or unique("warehouse")!r}, {settings}
)
{wiring}
events.start()
warm_up(events)
say("started")
sys.stdin.readline()
events.shutdown()
say("shut down")
leave_process(0)
"""


@pytest.mark.slow
def test_the_events_of_an_aggregate_arrive_in_order(
    events: RocketMqEventManager, topic: str
) -> None:
    """2,000 messages of 50 aggregates, sent from 8 threads, read by another process."""
    wiring = """
def show(event):
    say("paid", event.aggregate_id, event.total)
events.register_subscriber("show", OrderPaid, show)
"""
    lanes = [[f"order-{number}" for number in range(first, 50, 8)] for first in range(8)]

    def send(aggregates: list[str]) -> None:
        for total in range(40):
            for aggregate in aggregates:
                events.publish(OrderPaid(aggregate_id=aggregate, total=total))

    with child.started(a_consumer(topic, wiring)) as consumer:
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


@pytest.mark.parametrize("client", ["builtin", "native"])
def test_a_dead_letter_records_its_origin_and_error(topic, client):
    group = unique("warehouse")
    create_topic(f"{group}-dead-letter", 1)
    wiring = """
def fail(event):
    raise ValueError("out of stock: Größe\\n😀")
events.register_subscriber("stock", OrderPaid, fail)
"""
    # Only gRPC rejects these control characters, so the letter must keep them.
    properties = {"ce_source": "/a\x85b", "KEYS": "event\x801", "TAGS": OrderPaid.event_type}
    body = b'{"aggregate_id":"order-1"}'
    send_raw(topic, OrderPaid.event_type, "event-1", body, properties=properties)

    script = a_consumer(
        topic, wiring, group=group, settings="max_reconsume_times=0", consumer=client
    )
    with child.started(script) as consumer:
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
@pytest.mark.parametrize("backoff", [2.5, 25])
def test_redeliveries_during_a_backoff_use_no_attempts(events, topic, backoff):
    """The library redelivers every second, and changes its schedule after 16 times."""
    group = unique("warehouse")
    create_consumer_group(group, max_retries=0)
    wiring = f"""
calls = []
def fail_once(event):
    calls.append(time.monotonic())
    if len(calls) == 1:
        raise ValueError("not yet")
    say("handled", event.total, calls[1] - calls[0] >= {backoff}, events.check_health().detail)
events.register_subscriber("stock", OrderPaid, fail_once)
"""
    settings = f"max_reconsume_times=1, reconsume_backoff_base=timedelta(seconds={backoff})"
    for total in (1, 2):
        events.publish(OrderPaid(aggregate_id="order-1", total=total))

    with child.started(a_consumer(topic, wiring, group=group, settings=settings)) as consumer:
        consumer.wait_for_line("handled 2")

    first, second = (line for line in consumer.output if line.startswith("handled"))
    assert first.startswith("handled 1 True running; retrying 1 message")
    assert second == "handled 2 True running"


@pytest.mark.slow
def test_hanging_handler_does_not_block_process_exit(
    events: RocketMqEventManager, topic: str
) -> None:
    wiring = """
def work(event):
    say("begin")
    time.sleep(1000)
events.register_subscriber("work", OrderPaid, work)
"""

    with child.started(
        a_consumer(topic, wiring, settings="shutdown_timeout=timedelta(seconds=1)")
    ) as consumer:
        consumer.wait_for_line("started")
        events.publish(OrderPaid(aggregate_id="order-1"))
        consumer.wait_for_line("begin")
        consumer.tell("")
        line = consumer.wait_for_line("still running")
        assert line.startswith("ERROR")
        assert consumer.end() == 0


@pytest.mark.slow
def test_restarting_a_stopped_group_in_the_same_process_fails(
    events: RocketMqEventManager, topic: str
) -> None:
    """Before 2.2 the stopped consumer keeps its queues: a second one would never get them."""
    wiring = f"""
events.register_subscriber("show", OrderPaid, say)
again = an_event_manager({topic!r}, consumer="native", consumer_group=events.config.consumer_group)
again.register_subscriber("show", OrderPaid, say)
def start_again():
    if a_library().can_shut_down_consumers:
        say("not needed")
        return
    try:
        again.start()
    except Exception as error:
        say(type(error).__name__, error)
"""
    script = a_consumer(topic, wiring).replace(
        "events.shutdown()\n", "events.shutdown()\nstart_again()\n"
    )

    with child.started(script) as consumer:
        consumer.wait_for_line("started")
        consumer.tell("")
        lines = consumer.wait_for(
            lambda lines: any(
                line.startswith(("RocketMqStartError", "not needed")) for line in lines
            )
        )
        assert consumer.end() == 0

    assert any("holds its queues" in line or line == "not needed" for line in lines)
