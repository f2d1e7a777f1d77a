"""The programs of ``test_cluster.py``."""

import sys

from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import an_event_manager, unique, warm_up


def consume(topic, settings):
    events = an_event_manager(topic, consumer_group=unique("warehouse"), **settings)
    events.register_subscriber("show", OrderPaid, lambda event: print("total", event.total))
    events.start()
    warm_up(events)
    events.publish(OrderPaid(aggregate_id="order-1", total=7))
    sys.stdin.readline()
