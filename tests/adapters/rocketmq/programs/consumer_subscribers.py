"""Services that consume until they read a line from their standard input."""

import logging
import sys
import threading
import time
from datetime import timedelta

from pragmatic_ddd_rocketmq import leave_process
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import an_event_manager, unique, warm_up

logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="%(levelname)s %(message)s")
lock = threading.Lock()


def say(*words):
    with lock:
        print(*words, flush=True)


def _a_consumer(topic, *, group=None, **settings):
    group = group or unique("warehouse")
    return an_event_manager(topic, consumer_group=group, **settings)


def _consume(events):
    events.start()
    warm_up(events)
    say("started")
    sys.stdin.readline()
    events.shutdown()
    say("shut down")
    leave_process(0)


def show_events(topic):
    events = _a_consumer(topic)

    def show(event):
        say("paid", event.aggregate_id, event.total)

    events.register_subscriber("show", OrderPaid, show)
    _consume(events)


def fail_always(topic, group, sender):
    events = _a_consumer(topic, group=group, sender=sender, max_reconsume_times=0)

    def fail(event):
        raise ValueError("out of stock: Größe\n😀")

    events.register_subscriber("stock", OrderPaid, fail)
    _consume(events)


def hang(topic):
    events = _a_consumer(topic, shutdown_timeout=timedelta(seconds=1))

    def work(event):
        say("begin")
        time.sleep(1000)

    events.register_subscriber("work", OrderPaid, work)
    _consume(events)


def show_totals(topic, group, sender):
    events = _a_consumer(topic, group=group, sender=sender)
    events.register_subscriber("show", OrderPaid, lambda event: say("paid", event.total))
    _consume(events)
