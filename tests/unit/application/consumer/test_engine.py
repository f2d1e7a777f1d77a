"""What every broker consumer does, tested once over a message source in memory."""

import contextlib
import contextvars
import datetime as dt
import functools
import logging
import threading
import time

import attrs
import pytest

from pragmatic_ddd.application.background.backoff import Backoff
from pragmatic_ddd.application.consumer import (
    ConsumerEngine,
    MessageProcessor,
    engine,
    monitor,
    processing,
)
from pragmatic_ddd.application.events import (
    Dispatcher,
    EventConsumption,
    ReceivedEvent,
    Redeliveries,
    SubscriberRegistry,
)
from pragmatic_ddd.application.events.wire_format import ENVELOPE
from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import (
    EventDeserializationError,
    InboxUnavailableError,
    SourceFailedError,
    SourceUnavailableError,
)
from pragmatic_ddd.ports import Delivery
from pragmatic_ddd.ports.consumer import InboundMessage
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support import waiting

_LONG = dt.timedelta(seconds=30)
_SHORT = dt.timedelta(milliseconds=1)


class Paid(DomainEvent, name="engine.paid"):
    note: str = ""


SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(Paid))


eventually = functools.partial(waiting.eventually, seconds=_LONG.total_seconds())


def a_message(name, **changes):
    """Return a message whose lane is the first letter of its name."""
    event = Paid(aggregate_id=name[0], note=name)
    stored = EventEncoding(serializer=SERIALIZER).encode(event, aggregate_type="order")
    message = InboundMessage(
        raw=name,
        key=name,
        lane=name[0],
        description=f"message {name}",
        event_type=Paid.event_type,
        read=lambda: ReceivedEvent(message=stored),
    )
    return attrs.evolve(message, **changes)


class Source:
    """Records the engine's calls. ``errors`` holds, by method, the errors to raise in turn."""

    name = "test source"

    def __init__(self):
        self.calls, self.errors, self.is_held, self.receives = [], {}, True, 0

    def open(self, lanes):
        self._fail("open")
        self.lanes = lanes

    def receive(self):
        self.receives += 1
        self._fail("receive")
        self.lanes.wait_until(lambda: False, 0.005)

    def wake(self):
        pass

    def holds(self, message):
        return self.is_held

    def acknowledge(self, messages):
        self._record("acknowledge", messages)

    def release(self, messages):
        self._record("release", messages)

    def dead_letter(self, message, failure):
        self._record("dead_letter", [message])
        self.failure = failure

    def close(self):
        self._record("close", [])

    def _record(self, method, messages):
        self._fail(method)
        self.calls.append(" ".join([method, *(message.raw for message in messages)]))

    def _fail(self, method):
        if self.errors.get(method):
            raise self.errors[method].pop(0)


class Consumer:
    """An engine with two attempts per message. Its subscriber raises ``errors`` in turn."""

    def __init__(self):
        self.source, self.registry, self.metrics = Source(), SubscriberRegistry(), CountingMetrics()
        self.handled, self.errors, self.engine = [], [], None
        self.during_call = lambda event: None
        self.registry.register_subscriber("book", Paid, self._book)

    def start(self, *messages, pause=_SHORT, handle_batch=None, delay=None, **options):
        consumption = EventConsumption(
            group="shop",
            names={Paid.event_type: Paid.event_type},
            registry=self.registry,
            dispatcher=Dispatcher(self.registry, self.metrics),
            serializer=SERIALIZER,
            metrics=self.metrics,
            delay=delay,
            slow_after=options.pop("slow_after", _LONG),
        )
        processor = MessageProcessor(
            consumption=consumption,
            redeliveries=Redeliveries(max_attempts=2, first_pause=pause),
            logger=logging.getLogger("tests.engine"),
            handle_batch=handle_batch,
        )
        options.setdefault("sources", [self.source])
        self.engine = ConsumerEngine(processor=processor, **options)
        self.engine.start()
        self.add(*messages)

    def add(self, *messages):
        self.source.lanes.add(
            [a_message(message) if isinstance(message, str) else message for message in messages]
        )

    def block(self):
        """Make the subscriber wait for the returned event."""
        gate = threading.Event()
        self.during_call = lambda event: gate.wait(_LONG.total_seconds())
        return gate

    def expect(self, *calls):
        eventually(lambda: len(self.source.calls) >= len(calls))
        assert self.source.calls == list(calls)

    def _book(self, event):
        self.handled.append(event.note)
        self.during_call(event)
        if self.errors:
            raise self.errors.pop(0)


@pytest.fixture
def consumer(monkeypatch):
    for module in (engine, processing):
        monkeypatch.setattr(module, "ERROR_BACKOFF_SECONDS", 0.002)
    backoff = Backoff(base=dt.timedelta(milliseconds=2), cap=dt.timedelta(seconds=2))
    monkeypatch.setattr(engine, "_RECONNECT_BACKOFF", backoff)
    consumer = Consumer()
    yield consumer
    if consumer.engine is not None:
        consumer.engine.close(within=dt.timedelta())


@pytest.mark.parametrize("error", [ValueError(), SystemExit(2), KeyboardInterrupt()])
def test_a_failed_message_is_retried_then_dead_lettered_and_counted(consumer, error):
    consumer.errors = [error, error]

    consumer.start("a1", "a2")

    consumer.expect("dead_letter a1", "acknowledge a1", "acknowledge a2")
    assert consumer.handled == ["a1", "a1", "a2"]
    assert "failed in subscriber book" in str(consumer.source.failure.error)
    assert consumer.metrics.count("consume_failed", subscriber="book", final=False) == 1
    assert consumer.metrics.count("consume_failed", subscriber="book", final=True) == 1


def test_a_retry_skips_the_subscribers_that_succeeded(consumer):
    others = []
    consumer.registry.register_subscriber("other", Paid, others.append)
    consumer.errors = [ValueError()]

    consumer.start("a1")

    consumer.expect("acknowledge a1")
    assert (len(others), consumer.handled) == (1, ["a1", "a1"])


def test_a_message_is_not_acknowledged_until_its_dead_letter_is_confirmed(consumer, caplog):
    consumer.errors = [ValueError()]
    consumer.source.errors["dead_letter"] = [OSError("broker is down")]

    consumer.start(a_message("a1", is_last_attempt=True))

    consumer.expect("dead_letter a1", "acknowledge a1")
    assert consumer.handled == ["a1"]
    assert "message a1 could not be dead-lettered" in caplog.text
    assert consumer.metrics.count("consume_failed", final=True) == 1


def _unreadable():
    raise EventDeserializationError("message a1", ENVELOPE, "cut off")


@pytest.mark.parametrize(
    ("changes", "subscriber"),
    [
        ({"read": _unreadable}, "book"),
        ({"read": _unreadable, "event_type": ""}, "(unknown)"),
        ({"rejection": ValueError("poison")}, "book"),
        ({"rejection": ValueError("poison"), "event_type": "other"}, "(unknown)"),
    ],
)
def test_a_dead_letter_that_no_handler_saw_is_counted(consumer, changes, subscriber):
    consumer.start(a_message("a1", **changes))

    consumer.expect("dead_letter a1", "acknowledge a1")
    assert consumer.handled == []
    assert consumer.metrics.count("consume_failed") == 1
    assert consumer.metrics.count("consume_failed", subscriber=subscriber, final=True) == 1


def test_an_inbox_outage_uses_no_attempts_and_is_reported(consumer, caplog):
    is_down = True

    def connect(event):
        if is_down:
            raise InboxUnavailableError("connection refused")

    consumer.during_call = connect
    consumer.start(a_message("a1", is_last_attempt=True), "a2", slow_after=_LONG / 100)
    eventually(lambda: len(consumer.handled) > 5)
    eventually(lambda: consumer.metrics.count("consumer_stalled", reason="database"))

    health = consumer.engine.check_health()
    assert (health.is_live, health.is_ready) == (True, False)
    assert "waiting for the inbox's database" in health.detail
    is_down = False
    consumer.expect("acknowledge a1", "acknowledge a2")
    assert consumer.engine.check_health().is_ready
    assert caplog.text.count("uses no attempts") == 1
    assert consumer.metrics.count("consume_failed") == 0


def test_a_broker_outage_during_a_delay_uses_no_attempts_and_repeats_no_subscriber(consumer):
    consumer.registry.register_subscriber("later", Paid, print, delivery=Delivery.DELAYED)
    errors = [SourceUnavailableError("down")] * 5

    def delay(*_):
        if errors:
            raise errors.pop()

    consumer.start("a1", delay=delay)

    consumer.expect("acknowledge a1")
    assert consumer.handled == ["a1"]


def test_a_retry_is_reported_but_the_consumer_stays_ready(consumer):
    consumer.errors = [ValueError("secret")]

    consumer.start("a1", "a2", "b1", pause=_LONG, slow_after=_LONG / 100)

    consumer.expect("acknowledge b1")
    eventually(lambda: consumer.metrics.count("consumer_stalled", group="shop", reason="retry"))
    health = consumer.engine.check_health()
    assert health.is_ready
    assert health.detail.startswith("running; retrying 1 message(s), the oldest for ")
    assert "secret" not in health.detail


def test_a_slow_handler_is_logged_and_reported_while_the_source_is_kept_alive(consumer, caplog):
    gate = consumer.block()

    consumer.start("a1", slow_after=dt.timedelta(milliseconds=20))

    eventually(lambda: "message a1: subscriber book of event engine.paid " in caplog.text)
    eventually(lambda: consumer.metrics.count("consumer_stalled", reason="slow_handler"))
    eventually(lambda: consumer.source.receives > 3)
    assert "1 slow handler(s)" in consumer.engine.check_health().detail
    gate.set()
    consumer.expect("acknowledge a1")
    assert consumer.engine.check_health().detail == "running"


def test_each_event_has_its_own_context(consumer):
    tenant, seen = contextvars.ContextVar("tenant", default=None), []
    consumer.during_call = lambda event: (seen.append(tenant.get()), tenant.set(event.note))
    consumer.registry.register_subscriber(
        "then", Paid, lambda _: seen.append(tenant.get()), depends_on=["book"]
    )

    consumer.start("a1", "a2")

    consumer.expect("acknowledge a1", "acknowledge a2")
    assert seen == [None, "a1", None, "a2"]


def test_a_message_that_succeeded_after_it_was_revoked_is_not_handled_again(consumer):
    gate = consumer.block()
    consumer.start("a1", "a2")
    eventually(lambda: consumer.handled)

    consumer.source.lanes.revoke()
    consumer.add("a1", "a2", "a1")  # the last one is a duplicate
    gate.set()

    consumer.expect("acknowledge a1", "acknowledge a1", "acknowledge a2", "acknowledge a1")
    assert consumer.handled == ["a1", "a2", "a1"]


def test_a_message_that_failed_after_it_was_revoked_is_dead_lettered_by_its_owner(consumer):
    gate, consumer.errors = consumer.block(), [ValueError()]
    consumer.start(a_message("a1", is_last_attempt=True))
    eventually(lambda: consumer.handled)

    consumer.source.lanes.revoke()
    gate.set()
    consumer.expect("release a1")
    consumer.add("a1")

    consumer.expect("release a1", "dead_letter a1", "acknowledge a1")
    assert consumer.handled == ["a1"]


def test_a_redriven_copy_is_handled_although_the_original_was_acknowledged_too_late(consumer):
    source, consumer.errors = consumer.source, [ValueError()]
    source.dead_letter = lambda *_: source.lanes.revoke()
    consumer.start(a_message("a1", is_last_attempt=True))
    consumer.expect("acknowledge a1")

    consumer.add("a1")

    consumer.expect("acknowledge a1", "acknowledge a1")
    assert consumer.handled == ["a1", "a1"]


@pytest.mark.parametrize("is_dead_lettered", [False, True])
def test_a_failed_acknowledgement_is_retried_alone(consumer, is_dead_lettered):
    consumer.errors = [ValueError()] * is_dead_lettered
    consumer.source.errors["acknowledge"] = [SourceUnavailableError("down"), OSError("bug")]

    consumer.start(a_message("a1", is_last_attempt=True), "a2")

    consumer.expect(*["dead_letter a1"] * is_dead_lettered, "acknowledge a1", "acknowledge a2")
    assert consumer.handled == ["a1", "a2"]


def test_a_lane_waits_while_its_source_does_not_hold_it(consumer):
    asked = []
    consumer.source.holds = lambda message: asked.append(list(consumer.handled)) or len(asked) > 2

    consumer.start("a1")

    consumer.expect("acknowledge a1")
    assert asked[:3] == [[], [], []]


def test_a_batch_is_handled_in_one_call_and_acknowledged_together(consumer):
    batches = []

    consumer.start("a1", "b1", "a2", handle_batch=batches.append, batch_size=10)

    consumer.expect("acknowledge a1 a2 b1")
    assert (len(batches), consumer.handled) == (1, [])


def test_only_the_bad_message_of_a_failed_batch_uses_attempts(consumer):
    def store(batch):
        if "a2" in [message.raw for message in batch]:
            raise ValueError

    consumer.start("a1", "a2", "a3", handle_batch=store, batch_size=10)

    consumer.expect("acknowledge a1", "dead_letter a2", "acknowledge a2", "acknowledge a3")
    assert consumer.source.failure.attempts == 2


def test_a_batch_size_needs_a_batch_handler(consumer):
    with pytest.raises(ValueError, match="handle_batch"):
        consumer.start(batch_size=2)


def test_a_broker_outage_is_logged_once_and_ends_readiness(consumer, caplog):
    errors = consumer.source.errors["receive"] = [SourceUnavailableError("refused")] * 1000
    consumer.start()
    eventually(lambda: consumer.source.receives > 3)

    assert consumer.engine.check_health().detail == "reconnecting to the broker"
    errors[1:] = []
    eventually(lambda: consumer.engine.check_health().is_ready)
    assert caplog.messages == ["test source cannot receive; retrying: refused"]


def test_a_failed_source_is_closed_and_ends_liveness(consumer):
    consumer.source.errors["receive"] = [RuntimeError("a bug"), SourceFailedError("fenced")]

    consumer.start()

    consumer.expect("close")
    eventually(lambda: not consumer.engine.check_health().is_live)


def test_a_failed_start_closes_the_sources_that_were_opened(consumer):
    broken = Source()
    broken.errors["open"] = [OSError("refused")]

    with pytest.raises(OSError, match="refused"):
        consumer.start(sources=[consumer.source, broken])

    assert (consumer.source.calls, broken.calls) == (["close"], [])


def test_shutdown_waits_for_the_handler_and_releases_the_rest(consumer):
    consumer.during_call = lambda event: eventually(lambda: not consumer.source.lanes.is_open)
    consumer.start("a1", "a2")
    eventually(lambda: consumer.handled)

    assert consumer.engine.close(within=_LONG)

    assert consumer.source.calls == ["acknowledge a1", "release a2", "close"]


def test_shutdown_gives_up_on_a_handler_after_its_timeout(consumer, caplog):
    gate = consumer.block()
    consumer.start("a1")
    eventually(lambda: consumer.handled)

    assert not consumer.engine.close(within=_SHORT)

    assert consumer.source.calls == ["close"]
    assert "a handler is still running" in caplog.text
    gate.set()


def test_a_handler_can_shut_its_consumer_down(consumer):
    consumer.during_call = lambda event: consumer.engine.close(within=dt.timedelta(hours=1))

    consumer.start("a1", "a2")

    consumer.expect("acknowledge a1", "release a2", "close")


def test_a_shutdown_by_a_handler_waits_for_the_other_handlers(consumer):
    order = []

    def handle(event):
        if event.note == "a1":
            eventually(lambda: "b1" in consumer.handled)
            consumer.engine.close(within=_LONG)
        else:
            eventually(lambda: not consumer.source.lanes.is_open)
            time.sleep(0.05)
        order.append(event.note)

    consumer.during_call = handle
    consumer.start("a1", "b1", threads=2)

    consumer.expect("acknowledge b1", "acknowledge a1", "close")
    assert order == ["b1", "a1"]


def test_a_shutdown_during_the_start_leaves_no_source_running(consumer):
    other = Source()

    def open_and_get_a_signal(lanes):
        consumer.source.lanes = lanes
        consumer.engine.close(within=_LONG)

    consumer.source.open = open_and_get_a_signal

    consumer.start(sources=[consumer.source, other])

    assert (consumer.source.calls, other.calls, other.receives) == (["close"], ["close"], 0)


def test_a_source_is_closed_if_its_threads_cannot_start(consumer, monkeypatch):
    def fail(*_):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(engine, "start_thread", fail)

    with pytest.raises(RuntimeError, match="new thread"):
        consumer.start()

    assert consumer.source.calls == ["close"]


@pytest.mark.parametrize(
    "arriving",
    [["a0", "a1"], [a_message("a2", key="a1", lane="b")]],
    ids=["replay", "same key in another lane"],
)
def test_a_late_acknowledgement_skips_only_the_redelivery(consumer, arriving):
    consumer.during_call = lambda event: consumer.source.lanes.revoke()
    consumer.start("a1")
    eventually(lambda: consumer.source.calls and consumer.source.lanes.is_idle)
    consumer.during_call = lambda event: None

    consumer.add(*arriving)

    eventually(lambda: len(consumer.source.calls) > len(arriving))
    assert len(consumer.handled) == 1 + len(arriving)


def test_attempts_are_counted_however_many_messages_fail_at_once(consumer, caplog):
    caplog.set_level(logging.CRITICAL, "tests.engine")
    count = 1001
    consumer.errors = [ValueError() for _ in range(3 * count)]

    consumer.start(*(a_message(f"a{number}", lane=number) for number in range(count)))

    eventually(lambda: sum("acknowledge" in call for call in consumer.source.calls) == count)
    assert len(consumer.handled) == 2 * count


@pytest.mark.parametrize("is_handling", [False, True])
def test_shutdown_wakes_a_blocked_reader_and_ends_all_threads(consumer, is_handling):
    source, wakes, others = consumer.source, threading.Semaphore(0), set(threading.enumerate())

    def receive():
        source.receives += 1
        wakes.acquire(timeout=2 * _LONG.total_seconds())

    source.receive, source.wake = receive, wakes.release
    consumer.during_call = lambda event: eventually(lambda: source.receives > 1)
    consumer.start(*["a1"] * is_handling, close_timeout=dt.timedelta())
    eventually(lambda: source.receives and len(consumer.handled) == is_handling)

    consumer.engine.close(within=_LONG)

    assert source.calls == [*["acknowledge a1"] * is_handling, "close"]
    eventually(lambda: set(threading.enumerate()) <= others)


def test_a_failed_receive_is_retried_after_a_backoff(consumer, monkeypatch):
    backoff = Backoff(base=dt.timedelta(milliseconds=100), cap=dt.timedelta(seconds=2))
    monkeypatch.setattr(engine, "_RECONNECT_BACKOFF", backoff)
    consumer.source.errors["receive"] = [SourceUnavailableError("refused")]
    started_at = time.monotonic()

    consumer.start()

    eventually(lambda: consumer.engine.check_health().is_ready and consumer.source.receives > 1)
    assert time.monotonic() - started_at >= 0.05


def test_a_failed_dead_letter_is_retried_after_a_longer_backoff(consumer):
    consumer.source.errors["dead_letter"] = [OSError("broker is down")] * 2
    started_at = time.monotonic()

    consumer.start(a_message("a1", rejection=ValueError()), pause=dt.timedelta(seconds=0.02))

    consumer.expect("dead_letter a1", "acknowledge a1")
    assert time.monotonic() - started_at >= 0.04 + 0.08


def test_a_redriven_message_gets_all_its_attempts_again(consumer):
    consumer.errors = [ValueError()] * 3

    consumer.start("a1", "a1")

    consumer.expect("dead_letter a1", "acknowledge a1", "acknowledge a1")
    assert consumer.handled == ["a1"] * 4


def test_the_sources_context_manager_surrounds_each_attempt(consumer):
    @contextlib.contextmanager
    def mark():
        consumer.handled.append("enter")
        try:
            yield
        finally:
            consumer.handled.append("exit")

    consumer.errors = [ValueError()]

    consumer.start(a_message("a1", around_attempt=mark))

    consumer.expect("acknowledge a1")
    assert consumer.handled == ["enter", "a1", "exit"] * 2


def test_readiness_returns_when_a_waiting_message_moves_to_another_consumer(consumer, monkeypatch):
    monkeypatch.setattr(monitor, "_OVERDUE_SECONDS", 0.0)
    monkeypatch.setattr(processing, "ERROR_BACKOFF_SECONDS", 0.05)
    consumer.errors = [InboxUnavailableError("connection refused")] * 10_000
    consumer.start("a1")
    eventually(lambda: not consumer.engine.check_health().is_ready)

    consumer.source.lanes.revoke()

    eventually(lambda: consumer.engine.check_health().is_ready)
