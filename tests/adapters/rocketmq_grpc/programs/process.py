"""The programs of ``test_process.py``."""

import collections
import os
import signal
import sys
import threading
import time

from pragmatic_ddd.errors import BrokerUnavailableError, EventUnconfirmedError
from pragmatic_ddd_rocketmq_grpc import RocketMqGrpcStartError
from tests.support.shops.rocketmq_grpc import (
    OrderPaid,
    a_connection,
    a_stored_event,
    an_event_manager,
)


def fork_after_start(topic):
    manager = an_event_manager(topic)
    manager.start()
    manager.publish_stored(a_stored_event())
    sys.stdout.flush()
    pid = os.fork()
    if pid == 0:
        begun = time.monotonic()
        try:
            manager.publish_stored(a_stored_event())
        except BrokerUnavailableError as error:
            print("child", "fork" in str(error), time.monotonic() - begun < 1)
        answers = manager.publish_many([a_stored_event()])
        print("many", [type(answer).__name__ for answer in answers])
        manager.shutdown()
        sys.stdout.flush()
        os._exit(0)
    os.waitpid(pid, 0)
    print("parent", bool(manager.publish_stored(a_stored_event()).text))
    manager.shutdown()


def start_another_in_a_forked_child(topic):
    manager = an_event_manager(topic)
    manager.start()
    pid = os.fork()
    if pid == 0:
        try:
            an_event_manager(topic).start()
        except RocketMqGrpcStartError as error:
            print("Start it in the worker" in str(error))
        sys.stdout.flush()
        os._exit(0)
    os.waitpid(pid, 0)
    manager.shutdown()


def fork_after_direct_use(topic):
    a_connection().library.rpc_client()
    pid = os.fork()
    if pid == 0:
        try:
            an_event_manager(topic).start()
        except RocketMqGrpcStartError:
            print("refused")
        sys.stdout.flush()
        os._exit(0)
    os.waitpid(pid, 0)


def fork_before_start(topic):
    manager = an_event_manager(topic)
    pid = os.fork()
    if pid == 0:
        with manager:
            print("child", bool(manager.publish_stored(a_stored_event()).text))
        sys.stdout.flush()
        os._exit(0)
    os.waitpid(pid, 0)
    with manager:
        print("parent", bool(manager.publish_stored(a_stored_event()).text))


def fork_repeatedly(topic):
    statuses = collections.Counter()
    with an_event_manager(topic) as manager:
        for _ in range(30):
            manager.publish_stored(a_stored_event())
            pid = os.fork()
            if pid == 0:
                os._exit(0)
            statuses[os.waitpid(pid, 0)[1]] += 1
    print(dict(statuses))


def end_without_shutdown(topic, group, ending):
    handled = threading.Event()
    manager = an_event_manager(topic, consumer_group=group)
    manager.register_subscriber("note", OrderPaid, lambda event: handled.set())
    manager.start()
    manager.publish(OrderPaid(aggregate_id="order-1"))
    assert handled.wait(30)
    print("handled", flush=True)
    if ending == "sys.exit":
        sys.exit(3)
    if ending == "exception":
        raise ValueError("the end")


def shut_down_during_publish(topic):
    for number in range(20):
        manager = an_event_manager(topic)
        signal.signal(signal.SIGALRM, lambda *_, manager=manager: manager.shutdown())
        manager.start()
        signal.setitimer(signal.ITIMER_REAL, 0.01 + number * 0.0007)
        while True:
            try:
                manager.publish_stored(a_stored_event())
            except EventUnconfirmedError:
                pass
            except BrokerUnavailableError:
                break
    print("done")
