"""Consuming over gRPC, where the broker contract does not cover it."""

import datetime as dt
import functools
import logging
import signal
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import attrs
import pytest

from pragmatic_ddd.ports import Delivery
from pragmatic_ddd.testing.broker.binding import first_times
from pragmatic_ddd.testing.event_manager import SubscriberCalls
from pragmatic_ddd_rocketmq_grpc import RocketMqGrpcEventManager
from pragmatic_ddd_rocketmq_remoting.dead_letter_writer import (
    ORIGINAL_MESSAGE_ID,
    ORIGINAL_OFFSET,
    ORIGINAL_QUEUE,
    ORIGINAL_TOPIC,
)
from tests.services.admin import MessageType, create_consumer_group, create_topic
from tests.services.process import freeze
from tests.services.rocketmq_messages import stored_messages
from tests.services.service import Service
from tests.support import child, waiting
from tests.support.script import needs_proc
from tests.support.shops.rocketmq_grpc import (
    BRIEFLY_INVISIBLE,
    OrderPaid,
    a_group,
    a_stored_event,
    a_topic,
    an_event_manager,
    unique,
)

_PROGRAMS = "tests.adapters.rocketmq_grpc.programs.consumer"

pytestmark = pytest.mark.service("rocketmq-grpc")

_PATIENCE_SECONDS = 60.0


@pytest.fixture
def calls() -> SubscriberCalls:
    return SubscriberCalls()


def a_consumer(topic: str, calls: SubscriberCalls, **changes: object) -> RocketMqGrpcEventManager:
    manager = an_event_manager(topic, **{"consumer_group": a_group(), **changes})
    manager.register_subscriber("note", OrderPaid, lambda event: calls.add("note", event))
    return manager


def _briefly(proxy: Service) -> dict[str, Any]:
    """Return settings with which messages come again sooner than a proxy of others allows."""
    return {
        "endpoints": proxy.server.ports[0].address,
        "invisible_time": BRIEFLY_INVISIBLE,
    }


def publish(events: RocketMqGrpcEventManager, totals: range, *, of: str = "order-1") -> None:
    for total in totals:
        events.publish(OrderPaid(aggregate_id=of, total=total))


def totals(calls: SubscriberCalls, count: int) -> list[int]:
    found = calls.wait_for(count, _PATIENCE_SECONDS)
    return [event.total for _, event in found if isinstance(event, OrderPaid)]


@pytest.mark.slow
def test_thousands_of_events_arrive_in_the_order_of_each_aggregate(
    topic: str, calls: SubscriberCalls
) -> None:
    aggregates = [f"order-{number}" for number in range(60)]
    with a_consumer(topic, calls) as events:
        for total in range(40):
            stored = [
                a_stored_event(
                    aggregate_id=of,
                    payload=f'{{"aggregate_id":"{of}","total":{total}}}'.encode(),
                )
                for of in aggregates
            ]
            events.publish_many(stored)
        found = calls.wait_for(2400, _PATIENCE_SECONDS)

    arrived = defaultdict(list)
    for _, event in found:
        assert isinstance(event, OrderPaid)
        arrived[event.aggregate_id].append(event.total)
    assert all(arrived[of] == list(range(40)) for of in aggregates)


@attrs.define
class _Held:
    """A member whose handler is at work until it is told, and another one of its group."""

    events: RocketMqGrpcEventManager
    other: RocketMqGrpcEventManager
    calls: SubscriberCalls = attrs.field(factory=SubscriberCalls)
    begun: threading.Event = attrs.field(factory=threading.Event)
    go_on: threading.Event = attrs.field(factory=threading.Event)

    def handle(self, event: OrderPaid) -> None:
        if event.total == 0:
            self.begun.set()
            self.go_on.wait(_PATIENCE_SECONDS)
        self.calls.add("slow", event)


def _a_member_at_work(stack: ExitStack, proxy: Service) -> _Held:
    topic = a_topic()
    settings = {"consumer_group": a_group(), **_briefly(proxy)}
    waiting = dt.timedelta(seconds=_PATIENCE_SECONDS)
    held = _Held(
        an_event_manager(topic, shutdown_timeout=waiting, **settings),
        an_event_manager(topic, **settings),
    )
    held.events.register_subscriber("slow", OrderPaid, held.handle)
    held.other.register_subscriber("slow", OrderPaid, lambda event: held.calls.add("other", event))
    stack.enter_context(held.events)
    publish(held.events, range(3))
    assert held.begun.wait(_PATIENCE_SECONDS)
    stack.enter_context(held.other)
    return held


def test_invisible_time_is_renewed_while_a_handler_runs(
    proxy: Service,
) -> None:
    """What is in hand is extended, and the events behind it; also while a member is shut down.

    Both are tried at once, to wait once.
    """
    with ExitStack() as stack:
        running, leaving = (_a_member_at_work(stack, proxy) for _ in range(2))
        shutdown = threading.Thread(target=leaving.events.shutdown)
        shutdown.start()
        _hold(
            3 * BRIEFLY_INVISIBLE.total_seconds(),
            lambda: running.calls.so_far() == leaving.calls.so_far() == [],
        )
        for member in (running, leaving):
            member.go_on.set()
        shutdown.join()

        assert totals(running.calls, 3) == [0, 1, 2]
        assert next(code for code, _ in running.calls.so_far()) == "slow"
        assert totals(leaving.calls, 3) == [0, 1, 2]
        assert [code for code, _ in leaving.calls.so_far()] == ["slow", "other", "other"]


def test_events_of_a_killed_process_are_redelivered_in_order(
    topic: str, calls: SubscriberCalls, proxy: Service
) -> None:
    group = a_group()
    settings = _briefly(proxy)
    with (
        child.started(f"{_PROGRAMS}:block_on_the_third_event", topic, group, settings) as killed,
        an_event_manager(topic) as publisher,
    ):
        killed.wait_for_line("started")
        publish(publisher, range(6))
        killed.wait_for_line("at work")
        killed.process.kill()
        killed.process.wait()

    with a_consumer(topic, calls, consumer_group=group, **settings):
        eventually(lambda: any(_total(event) == 5 for _, event in calls.so_far()))
    found = [event.total for _, event in calls.so_far() if isinstance(event, OrderPaid)]
    assert found[-4:] == [2, 3, 4, 5]
    assert found == sorted(found)  # what was not acknowledged comes again, before what follows


@needs_proc
def test_resumed_process_skips_events_with_expired_leases(
    topic: str, calls: SubscriberCalls, proxy: Service
) -> None:
    """What its request had brought lies at its connection, and is another member's by now."""
    group = a_group()
    settings = _briefly(proxy)
    with (
        child.started(f"{_PROGRAMS}:show_totals", topic, group, settings) as stopped,
        an_event_manager(topic) as publisher,
    ):
        stopped.wait_for_line("started")
        publish(publisher, range(1))
        stopped.wait_for_line("total 0")
        freeze(stopped.process.pid)
        publish(publisher, range(1, 4))
        with a_consumer(topic, calls, consumer_group=group, **settings):
            eventually(lambda: any(_total(event) == 3 for _, event in calls.so_far()))
        stopped.process.send_signal(signal.SIGCONT)
        publish(publisher, range(4, 5))
        stopped.wait_for_line("total 4")

    shown = [line for line in stopped.output if line.startswith("total")]
    assert shown == ["total 0", "total 4"]


@pytest.mark.slow
def test_poison_message_does_not_use_the_deliveries_of_its_successors(
    topic: str, calls: SubscriberCalls, proxy: Service
) -> None:
    """The broker gives up what it has given out too often: here after the second time."""
    group = a_group()
    settings = _briefly(proxy)
    create_consumer_group(group, orderly=True, max_retries=1)
    with an_event_manager(topic) as publisher:
        publish(publisher, range(5))
    for _ in range(2):
        with child.started(f"{_PROGRAMS}:die_on_the_first_event", topic, group, settings) as killed:
            killed.wait_for_line("total 0")
            killed.process.wait(_PATIENCE_SECONDS)

    with a_consumer(topic, calls, consumer_group=group, **settings):
        assert totals(calls, 4) == [1, 2, 3, 4]


@pytest.mark.slow
@pytest.mark.timeout(600)  # starts several JVMs
def test_consumer_resumes_after_a_proxy_restart(
    topic: str, calls: SubscriberCalls, proxy: Service
) -> None:
    """The client by itself would receive nothing for ten minutes."""
    with a_consumer(topic, calls, endpoints=proxy.server.ports[0].address) as events:
        publish(events, range(3))
        assert totals(calls, 3) == [0, 1, 2]

        proxy.kill()
        proxy.start()
        with an_event_manager(topic) as publisher:
            publish(publisher, range(3, 6))

        # What the dead proxy had not heard of comes once more, before what follows.
        eventually(lambda: any(_total(event) == 5 for _, event in calls.so_far()))
        assert first_times(totals(calls, 6)) == [0, 1, 2, 3, 4, 5]


def test_consumer_resumes_after_the_proxy_was_frozen(
    topic: str, calls: SubscriberCalls, proxy: Service
) -> None:
    with a_consumer(topic, calls, endpoints=proxy.server.ports[0].address) as events:
        publish(events, range(2))
        assert totals(calls, 2) == [0, 1]
        with proxy.frozen():
            with an_event_manager(topic) as publisher:
                publish(publisher, range(2, 4))
            _hold(1.0, lambda: len(calls.so_far()) == 2)

        assert totals(calls, 4) == [0, 1, 2, 3]


def test_dead_letter_records_its_origin_and_error(topic: str) -> None:
    def fail(_: OrderPaid) -> None:
        raise LookupError("out of stock: Größe\n😀 " + "x" * 20_000)

    group = a_group()
    events = an_event_manager(topic, consumer_group=group, max_reconsume_times=1)
    events.register_subscriber("stock", OrderPaid, fail)
    with events:
        events.publish(OrderPaid(aggregate_id="order-1", event_id="two words"))
        eventually(lambda: bool(stored_messages(f"{group}-dead-letter")))

    (original,) = stored_messages(topic)
    (letter,) = stored_messages(f"{group}-dead-letter")
    assert letter.body == original.body
    for name in ("TAGS", "KEYS", "__SHARDINGKEY", "ce_id", "ce_type", "ce_subject"):
        assert letter.properties[name] == original.properties[name]
    assert letter.properties[ORIGINAL_TOPIC] == topic
    assert letter.properties[ORIGINAL_MESSAGE_ID] == original.properties["UNIQ_KEY"]
    assert letter.properties[ORIGINAL_QUEUE] == str(original.queue)
    assert letter.properties[ORIGINAL_OFFSET] == "0"
    assert letter.properties["dead_letter_attempts"] == "2"
    assert "out of stock: Größe 😀" in letter.properties["dead_letter_error"]
    assert dt.datetime.fromisoformat(letter.properties["dead_letter_at"]).tzinfo is not None


def test_failed_dead_letter_write_blocks_only_its_queue(
    calls: SubscriberCalls, caplog: pytest.LogCaptureFixture
) -> None:
    """Its topic is missing; nothing is given up until somebody makes it."""
    topic, group = a_topic(8), a_group(with_topics=False)
    events = an_event_manager(
        topic,
        consumer_group=group,
        max_reconsume_times=0,
        reconsume_backoff_cap=dt.timedelta(seconds=0.5),
    )

    def handle(event: OrderPaid) -> None:
        if event.aggregate_id == "bad" and event.total == 0:
            raise LookupError("out of stock")
        calls.add(event.aggregate_id, event)

    events.register_subscriber("stock", OrderPaid, handle)
    with caplog.at_level(logging.ERROR), events:
        publish(events, range(2), of="bad")
        for number in range(16):
            publish(events, range(1), of=f"order-{number}")
        eventually(lambda: "could not be dead-lettered" in caplog.text)
        eventually(lambda: len(calls.so_far()) >= 8)
        assert "bad" not in [code for code, _ in calls.so_far()]

        create_topic(f"{group}-dead-letter", 1, message_type=MessageType.FIFO)

        eventually(lambda: "bad" in [code for code, _ in calls.so_far()])
        assert len(stored_messages(f"{group}-dead-letter")) == 1


def test_a_missing_delay_topic_uses_no_attempts_and_does_not_stall_other_topics(
    topic: str, calls: SubscriberCalls, proxy: Service, caplog: pytest.LogCaptureFixture
) -> None:
    delay_topic = unique("late")
    events = an_event_manager(
        topic,
        endpoints=proxy.server.ports[0].address,
        consumer_group=a_group(),
        max_reconsume_times=0,
        delay=dt.timedelta(milliseconds=1),
        delay_topic=delay_topic,
    )
    events.register_subscriber(
        "later", OrderPaid, lambda event: calls.add("later", event), delivery=Delivery.DELAYED
    )
    with events:
        publish(events, range(1))
        eventually(lambda: "will be retried" in caplog.text or "dead-lettered" in caplog.text)
        assert "dead-lettered" not in caplog.text
        eventually(lambda: not events.check_health().is_ready)

        create_topic(delay_topic, 1, message_type=MessageType.DELAY)

        assert totals(calls, 1) == [0]
        eventually(lambda: events.check_health().is_ready)


def test_delayed_event_is_not_delivered_early(topic: str, calls: SubscriberCalls) -> None:
    delay = dt.timedelta(seconds=1.5)
    came: list[float] = []
    events = an_event_manager(topic, consumer_group=a_group(), delay=delay)

    def note(event: OrderPaid) -> None:
        came.append(time.monotonic())
        calls.add("later", event)

    events.register_subscriber("later", OrderPaid, note, delivery=Delivery.DELAYED)
    sent: list[float] = []
    with events:
        for total in range(2):
            publish(events, range(total, total + 1))
            sent.append(time.monotonic())
            calls.wait_for(total + 1, _PATIENCE_SECONDS)

    waited = [then - before for before, then in zip(sent, came, strict=True)]
    assert min(waited) >= delay.total_seconds() - 0.1
    assert max(waited) < delay.total_seconds() + 10


def test_unordered_group_is_not_consumed_even_if_start_missed_it(
    topic: str,
    calls: SubscriberCalls,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As where the proxy was away at the start."""
    monkeypatch.setattr(RocketMqGrpcEventManager, "_check_order", lambda *_: None)
    group = a_group()
    create_consumer_group(group, orderly=False)
    with caplog.at_level(logging.ERROR), a_consumer(topic, calls, consumer_group=group) as events:
        publish(events, range(2))
        eventually(lambda: "is not orderly" in caplog.text)
        assert calls.so_far() == []


def _total(event: object) -> int:
    assert isinstance(event, OrderPaid)
    return event.total


eventually = functools.partial(waiting.eventually, seconds=_PATIENCE_SECONDS)


def _hold(seconds: float, is_so: Callable[[], bool]) -> None:
    """See that something stays so: that nothing comes has no other sign than that time passes."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        assert is_so()
        time.sleep(0.05)
