"""Services that consume until they read a line from their standard input."""

import logging
import sys
import threading
import time
from datetime import timedelta

from pragmatic_ddd_rocketmq import leave_process, messages
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import a_library, an_event_manager, unique, warm_up

logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="%(levelname)s %(message)s")
lock = threading.Lock()


def say(*words):
    with lock:
        print(*words, flush=True)


def _a_consumer(topic, *, group=None, consumer="native", **settings):
    group = group or unique("warehouse")
    return an_event_manager(topic, consumer=consumer, consumer_group=group, **settings)


def _consume(events, after_shutdown=lambda: None):
    events.start()
    warm_up(events)
    say("started")
    sys.stdin.readline()
    events.shutdown()
    after_shutdown()
    say("shut down")
    leave_process(0)


def show_events(topic):
    events = _a_consumer(topic)

    def show(event):
        say("paid", event.aggregate_id, event.total)

    events.register_subscriber("show", OrderPaid, show)
    _consume(events)


def fail_always(topic, group, client):
    events = _a_consumer(topic, group=group, consumer=client, max_reconsume_times=0)

    def fail(event):
        raise ValueError("out of stock: Größe\n😀")

    events.register_subscriber("stock", OrderPaid, fail)
    _consume(events)


def fail_first_call(topic, group, backoff):
    events = _a_consumer(
        topic, group=group, max_reconsume_times=1, reconsume_backoff_base=timedelta(seconds=backoff)
    )

    calls = []

    def fail_once(event):
        calls.append(time.monotonic())
        if len(calls) == 1:
            raise ValueError("not yet")
        say("handled", event.total, calls[1] - calls[0] >= backoff, events.check_health().detail)

    events.register_subscriber("stock", OrderPaid, fail_once)
    _consume(events)


def hang(topic):
    events = _a_consumer(topic, shutdown_timeout=timedelta(seconds=1))

    def work(event):
        say("begin")
        time.sleep(1000)

    events.register_subscriber("work", OrderPaid, work)
    _consume(events)


def restart_the_group(topic):
    events = _a_consumer(topic)

    events.register_subscriber("show", OrderPaid, say)
    again = an_event_manager(topic, consumer="native", consumer_group=events.config.consumer_group)
    again.register_subscriber("show", OrderPaid, say)

    def start_again():
        if a_library().can_shut_down_consumers:
            say("not needed")
            return
        try:
            again.start()
        except Exception as error:  # noqa: BLE001  # the test checks the output
            say(type(error).__name__, error)

    _consume(events, after_shutdown=start_again)


def show_totals(topic, group, client):
    events = _a_consumer(topic, group=group, consumer=client)
    events.register_subscriber("show", OrderPaid, lambda event: say("paid", event.total))
    _consume(events)


def show_totals_without_the_cpp_accessor(topic, group):
    messages._GET_BODY = "missing"
    show_totals(topic, group, "native")
