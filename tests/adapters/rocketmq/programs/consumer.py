"""The programs of ``test_consumer.py``."""

import functools
import gc
import logging
import os
import sys
import threading
import time
from datetime import timedelta

import attrs

from pragmatic_ddd_rocketmq import consumer as consumer_module
from pragmatic_ddd_rocketmq.consumer import NativeConsumer
from pragmatic_ddd_rocketmq.producer import NativeProducer
from pragmatic_ddd_rocketmq.topology import NameServers
from tests.support.shops.rocketmq import (
    a_library,
    a_message,
    an_event_manager,
    name_servers,
    processing,
    unique,
    warm_up,
)
from tests.support.waiting import eventually

TOPIC = os.environ["TOPIC"]
logging.basicConfig(level=logging.WARNING, stream=sys.stdout, format="%(levelname)s %(message)s")
handled = []
wait_for = functools.partial(eventually, seconds=60)


def a_consumer(handler=handled.append, **changes):
    settings = dict(
        library=a_library(),
        name_servers=name_servers(),
        group=unique("group"),
        topics=[TOPIC],
        **processing(handler),
        threads=4,
    )
    return NativeConsumer(**{**settings, **changes})


def a_producer():
    producer = NativeProducer(
        library=a_library(),
        name_servers=name_servers(),
        group="shop",
        send_timeout=timedelta(seconds=3),
    )
    producer.start()
    warm_up(producer, TOPIC)
    return producer


def attempt(call, **arguments):
    try:
        print(call.__name__, call(**arguments), flush=True)
    except Exception as error:  # noqa: BLE001  # the test checks the output
        print(type(error).__name__, error, flush=True)


def start_and_close_twice():
    consumer = a_consumer()
    consumer.start()
    attempt(consumer.start)
    attempt(consumer.close, within=timedelta(seconds=1))
    attempt(consumer.close, within=timedelta(seconds=1))
    attempt(consumer.start)


def close_before_start():
    consumer = a_consumer()
    attempt(consumer.close, within=timedelta(seconds=1))
    attempt(consumer.start)


def retry_start():
    consumer = a_consumer(name_servers=NameServers.parse("no-such-host.invalid:9876"))
    attempt(consumer.start)
    consumer.name_servers = name_servers()
    consumer.start()
    a_producer().send(a_message(topic=TOPIC))
    wait_for(lambda: handled)
    print("handled")


def block_in_a_handler():
    group, may_return = unique("group"), threading.Event()
    a_consumer(lambda message: (handled.append(message), may_return.wait()), group=group).start()
    a_producer().send(a_message(topic=TOPIC))
    wait_for(lambda: handled)
    manager, deadline = an_event_manager(TOPIC, consumer_group=group), time.monotonic() + 45
    while (lag := manager.consumer_lag([TOPIC])[0].messages) and time.monotonic() < deadline:
        time.sleep(0.5)
    print("unacknowledged", lag)
    may_return.set()


def copy_a_message():
    consumer = a_consumer(properties=["tenant", "missing"])
    consumer.start()
    receipt = a_producer().send(
        a_message(
            topic=TOPIC,
            body="Größe 😀".encode() * 3000,
            sharding_key="Ö",
            properties={"tenant": "订单"},
        )
    )
    wait_for(lambda: handled)
    message = handled[0]
    assert message.body == "Größe 😀".encode() * 3000
    assert message.message_id == receipt.message_id
    assert message.queue_offset == receipt.queue_offset
    assert (message.queue.topic, message.sharding_key, message.keys, message.tag) == (
        TOPIC,
        "Ö",
        ("event-1",),
        "shop.order.paid",
    )
    assert dict(message.properties) == {"tenant": "订单"}
    print("whole")


def run_two_groups():
    other = []
    a_consumer().start()
    a_consumer(handler=other.append).start()
    a_producer().send(a_message(topic=TOPIC))
    wait_for(lambda: handled and other)
    print("both")


def fork():
    consumer = a_consumer()
    consumer.start()
    pid = os.fork()
    if pid == 0:
        attempt(a_consumer().start)
        attempt(consumer.close, within=timedelta(seconds=1))
        sys.exit(0)
    assert os.waitpid(pid, 0)[1] == 0
    a_producer().send(a_message(topic=TOPIC))
    wait_for(lambda: handled)
    print("handled")


def drop_the_reference():
    a_consumer().start()
    gc.collect()
    producer = a_producer()
    for number in range(500):
        producer.send(a_message(topic=TOPIC, sharding_key=str(number)))
        if number % 50 == 0:
            gc.collect()
    wait_for(lambda: len(handled) == 500)
    print("handled")


def fail_internally():
    copied, calls = consumer_module.copied, []

    def fail_first(*arguments):
        calls.append(arguments)
        if len(calls) == 1:
            raise KeyboardInterrupt
        return copied(*arguments)

    consumer_module.copied = fail_first
    a_consumer().start()
    a_producer().send(a_message(topic=TOPIC))
    wait_for(lambda: handled)
    print("handled after", len(calls))


def stop_with_version_2_1():
    group = unique("group")
    consumer = a_consumer(
        group=group, library=attrs.evolve(a_library(), version_text="VERSION: 2.1.0")
    )
    consumer.start()
    producer = a_producer()
    producer.send(a_message(topic=TOPIC))
    wait_for(lambda: handled)
    consumer.close(within=timedelta(seconds=1))
    producer.send(a_message(topic=TOPIC))
    time.sleep(1)
    print("handled", len(handled))
    attempt(a_consumer(group=group).start)


def close_with_version_2_2():
    class Functions:
        def __init__(self, real):
            self.real, self.calls = real, []

        def __getattr__(self, name):
            return getattr(self.real, name)

        def ShutdownPushConsumer(self, handle):  # noqa: N802  # the C function
            self.calls.append(handle)

    real = a_library()
    library = attrs.evolve(real, functions=Functions(real.functions), version_text="VERSION: 2.2.0")
    consumer = a_consumer(library=library)
    consumer.start()
    attempt(consumer.close, within=timedelta(seconds=1))
    attempt(consumer.close, within=timedelta(seconds=1))
    print(len(library.functions.calls))


def hang_in_shutdown():
    consumer_module._SHUTDOWN_TIMEOUT = timedelta(seconds=0.2)

    class Functions:
        def __init__(self, real):
            self.real = real

        def __getattr__(self, name):
            return getattr(self.real, name)

        def ShutdownPushConsumer(self, handle):  # noqa: N802  # the C function
            time.sleep(1000)

    real = a_library()
    consumer = a_consumer(
        library=attrs.evolve(
            real, functions=Functions(real.functions), version_text="VERSION: 2.2.0"
        )
    )
    consumer.start()
    attempt(consumer.close, within=timedelta(seconds=1))


def measure_memory():
    from tests.adapters.rocketmq.heap import allocated_bytes  # imports pytest

    count = 0
    lock = threading.Lock()

    def handle(message):
        nonlocal count
        with lock:
            count += 1

    a_consumer(handler=handle, properties=["tenant"]).start()
    producer = a_producer()

    def send(number_of_messages):
        expected = count + number_of_messages
        for number in range(number_of_messages):
            producer.send(
                a_message(
                    topic=TOPIC,
                    body=b"x" * 1000,
                    sharding_key=str(number),
                    properties={"tenant": "acme"},
                )
            )
        wait_for(lambda: count == expected)

    send(1000)
    before = allocated_bytes()
    send(1000)
    print(allocated_bytes() - before)
