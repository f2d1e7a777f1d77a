"""A service that applies gevent's patches before it imports anything else."""

# ruff: noqa: E402
import gevent.monkey

gevent.monkey.patch_all()

import time

from pragmatic_ddd_rocketmq import leave_process
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import an_event_manager, unique, warm_up


def publish_and_consume(topic, sender):
    seen = set()

    def handle(event):
        time.sleep(0.001)
        seen.add(event.aggregate_id)

    events = an_event_manager(topic, sender=sender, consumer_group=unique("warehouse"))
    events.register_subscriber("note", OrderPaid, handle)
    with events:
        warm_up(events)
        paid = [OrderPaid(aggregate_id=str(number)) for number in range(50)]
        gevent.joinall([gevent.spawn(events.publish, event) for event in paid], raise_error=True)
        while len(seen) < 50:
            time.sleep(0.05)
    print(len(seen))
    leave_process(0)
