"""The programs of ``test_process.py``."""

import contextlib
import logging
import os
import signal
import socket
import sys
import threading
import time
from datetime import timedelta

from pragmatic_ddd_rocketmq import leave_process, process
from pragmatic_ddd_rocketmq.producer import NativeProducer
from pragmatic_ddd_rocketmq.topology import NameServers
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import (
    a_library,
    a_message,
    a_stored_event,
    an_event_manager,
    name_servers,
    unique,
    warm_up,
)

topic = unique("ends")
# The clients must still be referenced when the interpreter exits.
_kept = []


def _a_producer():
    producer = NativeProducer(
        library=a_library(),
        name_servers=name_servers(),
        group="ends",
        send_timeout=timedelta(seconds=3),
    )
    _kept.append(producer)
    return producer


def _a_running_producer():
    producer = _a_producer()
    producer.start()
    warm_up(producer, topic)
    producer.send(a_message(topic=topic))
    print("sent", flush=True)
    return producer


def _a_running_consumer(topic=topic, handler=print):
    """Return the built-in consumer together with the native sender."""
    event_manager = an_event_manager(topic, sender="native", consumer_group=unique("ends"))
    _kept.append(event_manager)
    event_manager.register_subscriber("mail", OrderPaid, handler)
    event_manager.start()
    warm_up(event_manager)
    event_manager.publish(OrderPaid(aggregate_id="order-1"))
    print("sent", flush=True)
    return event_manager


def end_without_shutdown(client, ending):
    start = {"producer": _a_running_producer, "consumer": _a_running_consumer}[client]
    start()
    match ending:
        case "sys.exit":
            sys.exit(3)
        case "exception":
            raise ValueError("business")
        case "text":
            raise SystemExit("text")
        case "SIGTERM":
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(10)
        case "Ctrl-C":
            signal.signal(signal.SIGINT, signal.default_int_handler)
            os.kill(os.getpid(), signal.SIGINT)
            time.sleep(10)


def exit_while_sending():
    producer = _a_running_producer()

    def send():
        while True:
            producer.send(a_message(topic=topic))

    for _ in range(4):
        threading.Thread(target=send, daemon=True).start()
    time.sleep(0.3)
    sys.exit(4)


def exit_while_a_send_hangs():
    producer = _a_producer()
    silent = socket.create_server(("127.0.0.1", 0))
    producer.name_servers = NameServers.parse(f"127.0.0.1:{silent.getsockname()[1]}")
    producer.send_timeout = timedelta(seconds=1)
    producer.start()
    threading.Thread(target=producer.send, args=(a_message(),), daemon=True).start()
    time.sleep(0.5)
    sys.exit(5)


def exit_in_a_forked_child(ending):
    producer = _a_running_producer()
    pid = os.fork()
    if pid == 0:
        if ending == "os._exit(5)":
            os._exit(5)
        sys.exit(5)
    assert os.waitpid(pid, 0)[1] == 5 << 8
    for _ in range(100):
        producer.send(a_message(topic=topic))
    assert producer.close(within=timedelta(seconds=5))


def use_the_client_in_a_forked_child():
    producer = _a_running_producer()
    manager = an_event_manager(topic, sender="native")
    manager.start()
    warm_up(manager)
    manager.publish(OrderPaid(aggregate_id="order-1"))
    new = NativeProducer(
        library=a_library(),
        name_servers=name_servers(),
        group="ends",
        send_timeout=timedelta(seconds=3),
    )

    def attempt(call, *arguments):
        try:
            call(*arguments)
        except Exception as error:  # noqa: BLE001  # the test checks the output
            print(type(error).__name__, error, flush=True)

    pid = os.fork()
    if pid == 0:
        attempt(producer.send, a_message(topic=topic))
        attempt(new.start)
        attempt(manager.publish, OrderPaid(aggregate_id="order-1"))
        attempt(manager.publish_stored, a_stored_event())
        attempt(manager.start)
        attempt(an_event_manager(topic, sender="native").start)
        print("closed", producer.close(within=timedelta(seconds=5)))
        manager.shutdown()
        sys.exit(6)
    assert os.waitpid(pid, 0)[1] == 6 << 8
    print(bool(producer.send(a_message(topic=topic)).message_id))


def start_in_a_forked_child():
    producer = _a_producer()
    pid = os.fork()
    if pid == 0:
        producer.start()
        warm_up(producer, topic)
        print(bool(producer.send(a_message(topic=topic)).message_id), flush=True)
        sys.exit(0)
    assert os.waitpid(pid, 0)[1] == 0


def leave_after_shutdown():
    event_manager = _a_running_consumer()
    logging.basicConfig(level=logging.INFO, stream=sys.stdout)
    sys.stdout.write("unfinished line")
    event_manager.shutdown()
    leave_process(9)


def leave_without_a_client():
    leave_process()


def exit_without_on_exit():
    _a_running_consumer()

    def missing():
        raise AttributeError("on_exit")

    process.leave_without_destructors = missing


def exit_under_load(topic):
    seen = 0

    def count(event):
        nonlocal seen
        seen += 1

    event_manager = _a_running_consumer(topic, count)

    def send():
        with contextlib.suppress(Exception):  # the process is exiting
            for number in range(20_000):
                event_manager.publish(OrderPaid(aggregate_id=f"order-{number}"))

    for _ in range(2):
        threading.Thread(target=send, daemon=True).start()
    while seen < 300:
        time.sleep(0.01)
    sys.exit(8)
