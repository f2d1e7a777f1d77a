"""Only crashes dead-letter a redelivered message, although the broker counts every requeue."""

import datetime as dt
import signal
import threading
import time
from urllib.parse import urlsplit

import attrs
import pytest

from pragmatic_ddd_rabbitmq import RabbitMqConfig
from pragmatic_ddd_rabbitmq.messages import outgoing
from tests.broker_suites.dead_letter_queues import ids_of, no_progress
from tests.support.script import run_program
from tests.support.shops.events import OrderPaid
from tests.support.shops.rabbitmq import an_event_manager, an_order_paid, stored
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rabbitmq")

_TIMEOUT = dt.timedelta(seconds=30)


def a_consumer(space, handler=print, **changes):
    settings = {"url": space.client.url, "connect_timeout": _TIMEOUT, "confirm_timeout": _TIMEOUT}
    events = an_event_manager(space.exchange, consumer_group=space.group, **settings | changes)
    events.register_subscriber("stock", OrderPaid, handler)
    return events


def fill_queue(space, *aggregates, requeues=0):
    """Declare the group's queue, and leave one event of each aggregate in it."""
    with a_consumer(space):
        pass
    with an_event_manager(space.exchange, url=space.client.url, confirm_timeout=_TIMEOUT) as events:
        for number, aggregate in enumerate(aggregates):
            events.publish(an_order_paid(number, of=aggregate))
    for _ in range(requeues):
        space.client.requeue(space.group, len(aggregates))


def dead_letters(space):
    return space.client.messages(f"{space.group}-dead-letter")


def crash(space, *, max_attempts):
    variables = {
        "EXCHANGE": space.exchange,
        "GROUP": space.group,
        "URL": space.client.url,
        "ATTEMPTS": str(max_attempts),
    }
    done = run_program(
        "tests.adapters.rabbitmq.programs.redeliveries:crash_on_poison", variables=variables
    )
    assert done.returncode == -signal.SIGKILL, done.stderr


def assert_only_the_poison_message_is_dead_lettered(space, *, max_attempts):
    handled = []
    with a_consumer(
        space, lambda event: handled.append(event.aggregate_id), max_attempts=max_attempts
    ):
        eventually(lambda: "after" in handled)

    (letter,) = dead_letters(space)
    assert letter.headers["cloudEvents_subject"] == "poison"
    assert "possible poison message" in letter.headers["dead_letter_error"]
    assert "poison" not in handled


def assert_a_slow_handler_runs_once(evaluate, space, caplog):
    """``evaluate`` runs Erlang code on a disposable broker."""
    calls = []

    def handle(event):
        calls.append(event.total)
        eventually(lambda: "timed out" in caplog.text, seconds=60)

    evaluate(
        "application:set_env(rabbit, consumer_timeout, 200), "
        "application:set_env(rabbit, channel_tick_interval, 100)."
    )
    with a_consumer(space, handle, max_attempts=1) as events:
        # Only the open channel keeps the short timeout.
        evaluate("application:set_env(rabbit, consumer_timeout, 1800000).")
        events.publish_all([an_order_paid(0), an_order_paid(1)])
        eventually(lambda: 1 in calls, lambda: calls, seconds=60)

    assert calls == [0, 1]
    assert dead_letters(space) == []


def test_clean_restarts_during_a_backoff_dead_letter_nothing(space):
    fill_queue(space, "a", "a", "a")
    calls = []

    def fail(event):
        calls.append(event.total)
        raise LookupError("out of stock")

    backoff = {"retry_backoff_base": _TIMEOUT, "retry_backoff_cap": _TIMEOUT}
    for restart in range(1, 7):
        with a_consumer(space, fail, max_attempts=2, **backoff):
            eventually(lambda restart=restart: len(calls) == restart)
    with a_consumer(space, lambda event: calls.append(event.total), max_attempts=2):
        eventually(lambda: 2 in calls)

    assert calls == [0] * 7 + [1, 2]
    assert dead_letters(space) == []


def test_a_requeued_event_keeps_all_its_attempts(space):
    fill_queue(space, "a", requeues=5)

    with a_consumer(space, lambda _: 1 / 0, max_attempts=3):
        eventually(lambda: space.client.ready(f"{space.group}-dead-letter") == 1)

    (letter,) = dead_letters(space)
    assert letter.headers["dead_letter_attempts"] == "3"
    assert "ZeroDivisionError" in letter.headers["dead_letter_error"]


def test_events_with_the_same_id_do_not_share_their_retry_state(space):
    handled, failed = [], threading.Event()

    def fail(_):
        failed.set()
        raise LookupError("out of stock")

    def publish(aggregate, source):
        event = attrs.evolve(stored(an_order_paid(of=aggregate)), message_id="1")
        message = outgoing(event, space.exchange, source=source)
        space.client.publish(space.exchange, message.routing_key, message.body, message.headers)

    backoff = {"retry_backoff_base": _TIMEOUT, "retry_backoff_cap": _TIMEOUT}
    events = a_consumer(
        space, lambda event: handled.append(event.aggregate_id), consumer_threads=1, **backoff
    )
    events.register_subscriber("mail", OrderPaid, fail)
    with events:
        publish("a", "/shop")
        assert failed.wait(_TIMEOUT.total_seconds())
        publish("b", "/marketplace")
        eventually(lambda: handled == ["a", "b"], lambda: handled)


def test_requeued_events_are_handled_one_at_a_time(space):
    fill_queue(space, *"abc", requeues=1)
    steps = []

    def handle(event):
        steps.append(event.aggregate_id)
        time.sleep(0.1)  # gives another thread the chance to overlap
        steps.append(event.aggregate_id)

    with a_consumer(space, handle, max_attempts=1):
        eventually(lambda: len(steps) == 6)

    assert steps == list("aabbcc")


def test_an_event_that_crashes_its_process_twice_is_dead_lettered_and_can_be_redriven(space):
    fill_queue(space, "before", "poison", "after", requeues=1)

    for _ in range(2):
        crash(space, max_attempts=1)

    assert_only_the_poison_message_is_dead_lettered(space, max_attempts=1)
    handled = []
    consumer = a_consumer(space, lambda event: handled.append(event.aggregate_id), max_attempts=1)
    queue = consumer.dead_letter_queue()
    assert queue.redrive(ids_of(queue.read()), no_progress) == 1
    space.client.requeue(space.group, 1)
    with consumer:
        eventually(lambda: handled == ["poison"])


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_poison_message_is_dead_lettered_with_the_default_attempts(space):
    max_attempts = RabbitMqConfig(url=space.client.url).max_attempts
    fill_queue(space, "poison", "after")

    for _ in range(max_attempts + 2):
        crash(space, max_attempts=max_attempts)

    assert_only_the_poison_message_is_dead_lettered(space, max_attempts=max_attempts)


def test_a_handler_that_outlasts_the_shutdown_timeout_is_not_a_crash(space):
    fill_queue(space, "a", requeues=1)
    started, finish = threading.Semaphore(0), threading.Event()

    def handle(_):
        started.release()
        finish.wait(60)

    try:
        for _ in range(3):
            with a_consumer(space, handle, max_attempts=1, shutdown_timeout=dt.timedelta()):
                assert started.acquire(timeout=20)
    finally:
        finish.set()

    assert dead_letters(space) == []


def test_lost_connections_during_an_attempt_are_not_crashes(space, caplog):
    caplog.set_level("INFO", "pragmatic_ddd.rabbitmq")
    fill_queue(space, "a", "a", requeues=2)
    calls, finish = [], threading.Event()

    def handle(event):
        calls.append(event.total)
        if len(calls) == 1 and finish.wait(60):
            raise LookupError("out of stock")

    server = urlsplit(space.client.url)
    with TcpGate((server.hostname, server.port)) as gate:
        url = f"amqp://guest:guest@127.0.0.1:{gate.port}/"
        with a_consumer(space, handle, url=url, max_attempts=2):
            eventually(lambda: calls == [0])
            for cuts in range(1, 4):
                gate.cut()
                eventually(lambda cuts=cuts: caplog.text.count("has resumed receiving") == cuts)
            finish.set()
            eventually(lambda: 1 in calls)

    assert calls == [0, 0, 1]
    assert dead_letters(space) == []


def test_broker_outages_that_outlast_an_attempt_are_not_crashes(space, caplog):
    fill_queue(space, "a", requeues=3)
    calls, finish = [], threading.Semaphore(0)

    def handle(event):
        calls.append(event.total)
        if len(calls) <= 2 and finish.acquire(timeout=60):
            raise LookupError("out of stock")

    server = urlsplit(space.client.url)
    with TcpGate((server.hostname, server.port)) as gate:
        url = f"amqp://guest:guest@127.0.0.1:{gate.port}/"
        with a_consumer(space, handle, url=url, max_attempts=3):
            for outages in (1, 2):
                eventually(lambda outages=outages: len(calls) == outages)
                with gate.shut():
                    eventually(lambda n=outages: caplog.text.count("cannot receive") == n)
                    finish.release()
                    eventually(lambda n=outages: caplog.text.count("cannot delete") == n)
            eventually(lambda: len(calls) == 3 or "was dead-lettered" in caplog.text)

    assert calls == [0, 0, 0]
    assert dead_letters(space) == []
