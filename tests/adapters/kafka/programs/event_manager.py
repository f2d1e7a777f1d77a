"""The programs of ``test_event_manager.py``."""

import gc
import os
import signal
import sys

from pragmatic_ddd.errors import BrokerUnavailableError
from tests.support.forked import exit_codes, in_child
from tests.support.shops.events import OrderPaid
from tests.support.shops.kafka import a_stored_event, an_event_manager, unique


def publish_in_a_forked_child(topic):
    manager = an_event_manager(topic)
    manager.start()
    print(manager.publish_stored(a_stored_event()).text)

    def in_the_child():
        try:
            manager.publish_stored(a_stored_event())
        except BrokerUnavailableError as error:
            assert "fork" in str(error), error  # noqa: PT017  # runs without pytest
        else:
            raise AssertionError("it was sent")
        (answer,) = manager.publish_many([a_stored_event()])
        assert isinstance(answer, BrokerUnavailableError), answer
        manager.shutdown()
        with an_event_manager(topic) as mine:
            assert mine.publish_stored(a_stored_event()).text

    assert exit_codes([in_child(in_the_child)]) == [0]
    print(manager.publish_stored(a_stored_event()).text)
    manager.shutdown()


def exit_in_forked_children(topic):
    manager = an_event_manager(topic, consumer_group=unique("shop"))
    manager.register_subscriber("stock", OrderPaid, print)
    manager.start()
    manager.publish_stored(a_stored_event(event_type="shop.warm-up"))
    children = []
    for number in range(4):
        child = os.fork()
        if not child:
            signal.alarm(20)
            if number % 2:
                manager.shutdown()
            del manager
            gc.collect()
            sys.exit(7)
        children.append(child)
    codes = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
    assert codes == [7] * 4, codes
    assert manager.publish_stored(a_stored_event(event_type="shop.warm-up"))
    manager.shutdown()


def exit_without_shutdown(topic):
    manager = an_event_manager(topic, consumer_group=unique("shop"))
    manager.register_subscriber("stock", OrderPaid, print)
    manager.start()
    print(manager.publish_stored(a_stored_event()).text)
    sys.exit(3)
