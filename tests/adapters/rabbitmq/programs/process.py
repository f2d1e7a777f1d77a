"""The programs of ``test_process.py``."""

import datetime as dt
import os
import signal
import threading
import time

from pragmatic_ddd.errors import BrokerUnavailableError, InfrastructureError
from pragmatic_ddd_rabbitmq import RabbitMqEventManager
from tests.support.forked import exit_codes, in_child
from tests.support.shops.events import OrderPaid
from tests.support.shops.rabbitmq import a_stored_event, an_event_manager, an_order_paid, stored

exchange = os.environ["EXCHANGE"]
group = os.environ["GROUP"]


def publish_in_forked_children():
    events = an_event_manager(exchange, consumer_group=group)
    events.register_subscriber("stock", OrderPaid, print)
    events.start()
    events.publish_stored(a_stored_event())

    def child():
        for attempt in (
            lambda: events.publish_stored(a_stored_event()),
            lambda: events.publish(an_order_paid()),
        ):
            try:
                attempt()
            except BrokerUnavailableError as error:
                assert "fork" in str(error), error  # noqa: PT017  # runs without pytest
            else:
                raise AssertionError("published")
        answers = events.publish_many([a_stored_event(), a_stored_event()])
        assert {type(answer) for answer in answers} == {BrokerUnavailableError}, answers
        try:
            events.start()
        except InfrastructureError as error:
            assert "fork" in str(error), error  # noqa: PT017  # runs without pytest
        events.shutdown()
        with an_event_manager(exchange) as own:
            own.publish_stored(a_stored_event())

    assert exit_codes([in_child(child), in_child(child)]) == [0, 0]
    for _ in range(20):
        events.publish_stored(a_stored_event())
    events.shutdown()


def interrupt_sends():
    publishing = RabbitMqEventManager.publish_many.__code__

    def on_interrupt(_, frame):  # Ctrl-C, but in the call alone: not in the lines around it
        while frame is not None:
            if frame.f_code is publishing:
                raise KeyboardInterrupt
            frame = frame.f_back

    signal.signal(signal.SIGINT, on_interrupt)
    events = an_event_manager(exchange)
    events.start()
    stop = threading.Event()

    def interrupt():
        while not stop.wait(0.003):
            os.kill(os.getpid(), signal.SIGINT)

    thread = threading.Thread(target=interrupt, daemon=True)
    thread.start()
    interrupted = 0
    until = time.monotonic() + 3
    while time.monotonic() < until:
        try:
            events.publish_many([a_stored_event(aggregate_id=str(n)) for n in range(50)])
        except KeyboardInterrupt:
            interrupted += 1
    stop.set()
    thread.join()
    assert interrupted > 10, interrupted
    deadline = time.monotonic() + 10
    while True:
        (answer,) = events.publish_many([a_stored_event()])
        if not isinstance(answer, Exception):
            break
        assert time.monotonic() < deadline, answer
    events.shutdown()


def shut_down_during_sends():
    for number in range(20):
        events = an_event_manager(exchange, shutdown_timeout=dt.timedelta(seconds=1))
        signal.signal(signal.SIGALRM, lambda *_, events=events: events.shutdown())
        events.start()
        signal.setitimer(signal.ITIMER_REAL, 0.02 + 0.003 * number)
        while True:
            answers = events.publish_many([a_stored_event(aggregate_id=str(n)) for n in range(50)])
            errors = [answer for answer in answers if isinstance(answer, Exception)]
            if errors:
                break
        assert {type(error) for error in errors} == {BrokerUnavailableError}, errors


def exit_without_shutdown():
    events = an_event_manager(exchange, consumer_group=group)
    events.register_subscriber("stock", OrderPaid, lambda event: time.sleep(60))
    events.start()
    events.publish(an_order_paid())
    print("ends")


def die_on_the_second_event():
    published = threading.Event()

    def handle(event):
        print(event.total, flush=True)
        if event.total == 2 and published.wait(30):
            os.kill(os.getpid(), signal.SIGKILL)

    events = an_event_manager(exchange, consumer_group=group)
    events.register_subscriber("stock", OrderPaid, handle)
    events.start()
    for number in (1, 2, 3):
        events.publish_stored(stored(an_order_paid(number)))
    published.set()
    threading.Event().wait(30)
