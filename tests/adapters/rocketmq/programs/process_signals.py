"""The programs of ``test_process_signals.py``."""

import signal
import socket
import threading
from datetime import timedelta

from pragmatic_ddd.errors import BrokerUnavailableError, EventUnconfirmedError
from pragmatic_ddd_rocketmq import process
from pragmatic_ddd_rocketmq.process import HelperThread
from pragmatic_ddd_rocketmq.producer import NativeProducer
from tests.support.shops.rocketmq import (
    a_library,
    a_message,
    a_stored_event,
    an_event_manager,
    name_servers,
    warm_up,
)


def shut_down_during_a_slow_start():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        manager = an_event_manager(
            "events", sender="native", name_server=address, check_at_start=True
        )
        signal.signal(signal.SIGALRM, lambda *_: manager.shutdown())
        signal.setitimer(signal.ITIMER_REAL, 0.3)
        try:
            manager.start()
        except Exception as error:  # noqa: BLE001  # the test checks the output
            print(type(error).__name__)


def shut_down_after_connecting():
    manager = an_event_manager("events", sender="native")
    start = NativeProducer.start

    def interrupted(producer):
        start(producer)
        signal.raise_signal(signal.SIGALRM)

    NativeProducer.start = interrupted
    signal.signal(signal.SIGALRM, lambda *_: manager.shutdown())
    try:
        manager.start()
    except Exception as error:  # noqa: BLE001  # the test checks the output
        print(type(error).__name__, len(process._process.clients))


def shut_down_during_publish():
    for number in range(60):
        manager = an_event_manager("signals", sender="native")
        signal.signal(signal.SIGALRM, lambda *_, manager=manager: manager.shutdown())
        manager.start()
        signal.setitimer(signal.ITIMER_REAL, 0.002 + number * 0.0001)
        while True:
            try:
                manager.publish_stored(a_stored_event())
            except EventUnconfirmedError:
                pass
            except BrokerUnavailableError:
                break
    print("done")


def close_during_a_send(step):
    owner, name = {
        "with the lock held": (NativeProducer, "_check_running"),
        "before the hand-over": (HelperThread, "call"),
    }[step]
    producer = NativeProducer(
        library=a_library(),
        name_servers=name_servers(),
        group="shop",
        send_timeout=timedelta(seconds=3),
    )
    producer.start()
    warm_up(producer, "signals")
    original = getattr(owner, name)

    def interrupted(*arguments):
        if threading.current_thread() is threading.main_thread():
            signal.raise_signal(signal.SIGALRM)
        return original(*arguments)

    setattr(owner, name, interrupted)
    signal.signal(signal.SIGALRM, lambda *_: producer.close(within=timedelta(seconds=5)))
    try:
        producer.send(a_message(topic="signals"))
    except Exception as error:  # noqa: BLE001  # the test checks the output
        print(type(error).__name__)
