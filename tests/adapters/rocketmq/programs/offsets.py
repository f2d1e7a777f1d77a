"""The programs of ``test_offsets.py``."""

import sys

from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import an_event_manager


def consume(topic, client, group):
    events = an_event_manager(topic, consumer=client, consumer_group=group)
    events.register_subscriber("show", OrderPaid, print)
    events.start()
    print("started")
    sys.stdin.readline()
