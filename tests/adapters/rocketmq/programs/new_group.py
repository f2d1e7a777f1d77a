"""The programs of ``test_new_group.py``."""

import logging
import sys

from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import an_event_manager


def consume(topic, group, name_server):
    logging.basicConfig(level=logging.INFO)
    events = an_event_manager(topic, consumer_group=group, name_server=name_server)
    events.register_subscriber("show", OrderPaid, lambda event: print("total", event.total))
    events.start()
    print("started")
    sys.stdin.readline()
