"""The programs of ``test_producer.py``."""

import signal
import threading
import time
from datetime import timedelta
from pathlib import Path

from pragmatic_ddd_rocketmq.client import load_native_library
from pragmatic_ddd_rocketmq.producer import NativeProducer
from tests.services import remoting
from tests.services.admin import create_topic
from tests.services.remoting import RequestCode
from tests.services.rocketmq import broker_port
from tests.support.shops.rocketmq import (
    a_config,
    a_library,
    a_message,
    name_servers,
    unique,
    warm_up,
)


def count_threads():
    def a_running_producer(group="shop"):
        producer = NativeProducer(
            library=a_library(),
            name_servers=name_servers(),
            group=group,
            send_timeout=timedelta(seconds=3),
        )
        producer.start()
        warm_up(producer, topic)
        return producer

    def threads():
        return len(list(Path("/proc/self/task").iterdir()))

    topic = unique("again")
    producer = a_running_producer()
    running = threads()
    producer.close(within=timedelta(seconds=5))
    before = threads()
    print(running - before <= 1)  # but for its helper's
    for _ in range(20):
        a_running_producer().close(within=timedelta(seconds=5))
    print(threads() - before <= 1)  # a helper's own ends a little later
    first, second = a_running_producer(), a_running_producer()
    print(first._started is second._started, threads() - before > 5)
    first.close(within=timedelta(seconds=5))
    print(a_running_producer("another")._started.settings.group)


def start_without_a_log_folder():
    producer = NativeProducer(
        library=load_native_library(a_config(sender="native").library_path),
        name_servers=name_servers(),
        group="shop",
        send_timeout=timedelta(seconds=3),
    )
    for _ in range(2):
        try:
            producer.start()
        except Exception as error:  # noqa: BLE001  # the test checks the output
            print(type(error).__name__, error)
    print(producer.close(within=timedelta(seconds=1)))


def send_to_a_read_only_topic():
    topic = unique("read-only")
    create_topic(topic)
    remoting.request(
        broker_port(),
        RequestCode.UPDATE_AND_CREATE_TOPIC,
        {
            "topic": topic,
            "defaultTopic": "TBW102",
            "readQueueNums": "4",
            "writeQueueNums": "0",
            "perm": "4",
            "topicFilterType": "SINGLE_TAG",
            "topicSysFlag": "0",
            "order": "false",
        },
    )
    time.sleep(1)
    producer = NativeProducer(
        library=a_library(),
        name_servers=name_servers(),
        group="shop",
        send_timeout=timedelta(seconds=3),
    )
    producer.start()
    try:
        print("stored", producer.send(a_message(topic=topic)))
    except Exception as error:  # noqa: BLE001  # the test checks the output
        print(type(error).__name__, error)


def measure_memory():
    from tests.adapters.rocketmq.heap import allocated_bytes  # imports pytest

    producer = NativeProducer(
        library=a_library(),
        name_servers=name_servers(),
        group="shop",
        send_timeout=timedelta(seconds=3),
    )
    producer.start()
    topic = unique("memory")
    warm_up(producer, topic)
    body = b"x" * 1000

    def send(count):
        for number in range(count):
            producer.send(
                a_message(
                    topic=topic,
                    body=body,
                    sharding_key=f"o-{number}",
                    properties={"tenant": "acme"},
                )
            )

    def run(count):
        threads = [threading.Thread(target=send, args=(count // 4,)) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    run(2_000)
    before = allocated_bytes()
    run(2_000)
    print(allocated_bytes() - before)
    producer.close(within=timedelta(seconds=5))


def interrupt_sends():
    class InterruptError(Exception):
        pass

    def interrupt(*_):
        raise InterruptError

    producer = NativeProducer(
        library=a_library(),
        name_servers=name_servers(),
        group="shop",
        send_timeout=timedelta(seconds=3),
    )
    producer.start()
    topic = unique("signals")
    warm_up(producer, topic)
    producer.send(a_message(topic=topic))
    signal.signal(signal.SIGALRM, interrupt)
    interrupted = 0
    end = time.monotonic() + 4
    while interrupted < 3000 and time.monotonic() < end:
        try:
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.0002)
                producer.send(a_message(topic=topic))
            finally:
                signal.setitimer(signal.ITIMER_REAL, 0)
        except InterruptError:
            interrupted += 1
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    print("interrupted", interrupted > 10)
    print(producer.close(within=timedelta(seconds=5)))
