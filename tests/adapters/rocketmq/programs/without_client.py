"""A service that runs as if RocketMQ's Python package were not installed."""

# ruff: noqa: E402
import sys

sys.modules["rocketmq"] = None

import json
import os
from datetime import timedelta

from pragmatic_ddd_rocketmq import NativeLibraryError
from tests.support.shops.rocketmq import a_stored_event, an_event_manager


def publish_and_redrive(group, topic):
    def manager(**changes):
        timeout = timedelta(seconds=30)
        usual = {"library": None, "consumer_group": group, "send_msg_timeout": timeout}
        return an_event_manager(topic, **usual | changes)

    def error_of(events):
        try:
            events.start()
        except NativeLibraryError as error:
            return str(error)

    def publish(events, who):
        for number in range(10):
            events.publish_stored(a_stored_event(message_id=f"{who}-{number}"))

    with manager() as events:
        assert events.publishes_runs
        publish(events, "before")
        pid = os.fork()
        if pid == 0:
            publish(events, "child")
            events.start()
            events.shutdown()
            os._exit(0)
        publish(events, "during")
        assert os.waitpid(pid, 0)[1] == 0
        publish(events, "after")
    letters = manager().dead_letter_queue()
    assert letters.redrive([letter.id for letter in letters.read()], lambda _: None) == 1
    failing = [manager(sender="native"), manager(sender="native", library="missing.so")]
    print(json.dumps(list(map(error_of, failing))))
