"""The programs of ``test_runtime.py``."""

import threading
import time
from datetime import timedelta

from pragmatic_ddd_rocketmq import leave_process
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import an_event_manager, unique, warm_up


def use_two_log_folders(folder):
    for name in ("first", "second"):
        with an_event_manager("events", sender="native", log_folder=str(folder / name)):
            pass


def exit_during_a_handler(topic, sender):
    running = threading.Event()

    def handle(event):
        running.set()
        time.sleep(8)

    events = an_event_manager(
        topic, sender=sender, consumer_group=unique("warehouse"), shutdown_timeout=timedelta()
    )
    events.register_subscriber("slow", OrderPaid, handle)
    events.start()
    warm_up(events)
    events.publish(OrderPaid(aggregate_id="order-1"))
    running.wait()
    leave_process(0)
