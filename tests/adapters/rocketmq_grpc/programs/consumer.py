"""The programs of ``test_consumer.py``."""

import os
import signal
import threading

from tests.support.shops.rocketmq_grpc import OrderPaid, an_event_manager


def block_on_the_third_event(topic, group, settings):
    manager = an_event_manager(topic, consumer_group=group, **settings)

    def handle(event):
        if event.total == 2:
            print("at work", flush=True)
            threading.Event().wait()

    manager.register_subscriber("note", OrderPaid, handle)
    manager.start()
    print("started", flush=True)
    threading.Event().wait()


def show_totals(topic, group, settings):
    manager = an_event_manager(topic, consumer_group=group, **settings)

    def handle(event):
        os.write(1, b"total %d\n" % event.total)  # one write, which no log line can split

    manager.register_subscriber("note", OrderPaid, handle)
    manager.start()
    print("started", flush=True)
    threading.Event().wait()


def die_on_the_first_event(topic, group, settings):
    manager = an_event_manager(topic, consumer_group=group, **settings)

    def handle(event):
        os.write(1, b"total %d\n" % event.total)
        if event.total == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    manager.register_subscriber("note", OrderPaid, handle)
    manager.start()
    threading.Event().wait()
