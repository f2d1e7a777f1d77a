"""The programs of ``test_handover.py``."""

import multiprocessing
import os
import sys
import threading

from pragmatic_ddd_rocketmq import leave_process
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import an_event_manager, unique


def _start(topic, group):
    handled = threading.Event()
    events = an_event_manager(topic, consumer_group=group)
    events.register_subscriber("record", OrderPaid, lambda _: handled.set())
    events.start()
    handled.wait()


def exit_without_shutdown(topic, group, ending):
    if ending == "multiprocessing":
        multiprocessing.get_context("fork").Process(target=_start, args=(topic, group)).start()
    else:
        _start(topic, group)
    if ending == "leave_process":
        leave_process(3)
    else:
        sys.exit(3)


def consume_in_a_forked_child(topic, group):
    _start(topic, group)
    if os.fork() == 0:
        _start(topic, unique("other"))
        print("the child has consumed")
    sys.stdin.readline()
