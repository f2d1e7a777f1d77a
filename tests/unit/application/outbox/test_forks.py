"""A forked child inherits none of the work or the held locks of its parent's senders."""

import datetime as dt
import threading

from pragmatic_ddd.application.outbox import BrokerHealth, EagerOutboxPublisher, OutboxRelay
from pragmatic_ddd.errors import BrokerUnavailableError
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_local import InMemoryOutboxStore
from tests.support.forked import exit_codes, in_child
from tests.support.outbox_builders import a_message, eventually, push
from tests.support.script import needs_fork

pytestmark = needs_fork


class Pause:
    """Keeps a thread of the parent at a known place during a fork."""

    def __init__(self):
        self._is_reached = threading.Event()
        self._is_over = threading.Event()

    def wait(self):
        self._is_reached.set()
        self._is_over.wait(60)

    def holds_in_child(self, condition):
        def check():
            assert condition()

        try:
            eventually(self._is_reached.is_set)
            return exit_codes([in_child(check)]) == [0]
        finally:
            self._is_over.set()


def publisher_with(pause):
    def confirm_after_pause(_message, confirm):
        pause.wait()
        return confirm()

    publisher = ScriptedPublisher()
    publisher.next(confirm_after_pause)
    return publisher


def test_the_relay_of_the_parent_is_not_live_in_a_child():
    pause = Pause()
    store = InMemoryOutboxStore()
    store.store([a_message()])

    with OutboxRelay(store=store, publisher=publisher_with(pause)) as relay:
        assert pause.holds_in_child(lambda: not relay.check_health().is_live)


def test_a_child_does_not_wait_for_the_eager_sends_of_its_parent():
    pause = Pause()

    with EagerOutboxPublisher(
        store=InMemoryOutboxStore(), publisher=publisher_with(pause)
    ) as eager:
        push(eager, a_message())

        assert pause.holds_in_child(lambda: eager.wait_until_idle(dt.timedelta()))


def test_a_child_can_end_an_outage_that_a_thread_of_its_parent_was_checking():
    pause = Pause()

    def monotonic():
        if threading.current_thread() is checking:  # it holds the lock while it reads the clock
            pause.wait()
        return 0.0

    def ends_outage():
        health.confirmed()
        return not health.is_unavailable

    health = BrokerHealth(monotonic=monotonic)
    checking = threading.Thread(target=health.acquire_permits, args=(1,))
    health.failed("m1", BrokerUnavailableError("m1", "orders", "connection refused"))
    checking.start()

    assert pause.holds_in_child(ends_outage)
    checking.join()
