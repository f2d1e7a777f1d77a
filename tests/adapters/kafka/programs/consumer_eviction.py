"""The programs of ``test_consumer_eviction.py``."""

import logging
import sys
import threading
import time

from tests.support.shops.events import OrderPaid
from tests.support.shops.kafka import an_event_manager


def member(topic, group, servers, session_timeout):
    logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="log %(message)s")

    def handle(event):
        time.sleep(0.02)
        # One write, so that another thread cannot log within the line.
        print(f"done {event.aggregate_id} {event.total}\n", end="", flush=True)

    manager = an_event_manager(
        topic, bootstrap_servers=servers, consumer_group=group, session_timeout=session_timeout
    )
    manager.register_subscriber("stock", OrderPaid, handle)
    manager.start()
    threading.Event().wait()
