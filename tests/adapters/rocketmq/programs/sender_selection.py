"""The programs of ``test_sender_selection.py`` that run with the native client installed."""

import sys

from tests.support.shops.rocketmq import an_event_manager, warm_up


def publish_with_each_sender(topic):
    for name, settings in (("default", {}), ("native", {"sender": "native"})):
        with an_event_manager(topic, **settings) as events:
            warm_up(events)
        print(name, "rocketmq" in sys.modules, flush=True)
