"""OutboxRelay: the wait after notifications that have brought no work."""

import contextlib
import datetime as dt
from types import SimpleNamespace

import pytest

from pragmatic_ddd.application.background import polling
from pragmatic_ddd.application.background.threads import WakeUp
from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.application.outbox.relay import loop
from pragmatic_ddd.ports.outbox import IListeningStore
from pragmatic_ddd.testing.faults import ScriptedPublisher
from tests.support.outbox_builders import WatchedStore, a_message, seconds

BACKOFF = [0, 0, 0.025, 0.05, 0.1, 0.1]


class ListeningStore(WatchedStore, IListeningStore):
    def listening(self, wake):
        self.send_notification = wake
        return contextlib.nullcontext()


def take_step(step, relay, clock):
    match step:
        case "stop":
            relay.stop()
        case "direct":
            relay.wake()
        case "empty":
            relay.store.send_notification()
        case "work":
            relay.store.store([a_message()])
            relay.store.send_notification()
        case "after a pause":
            clock.now += 2
            relay.store.send_notification()


@pytest.fixture
def waits_of(monkeypatch):
    """Return how long a relay takes to claim after each step, on a simulated clock.

    Each step begins when the relay goes to sleep, and wakes it only once.
    """
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = lambda: clock.now
    for module in (loop, polling):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(polling, "random", SimpleNamespace(uniform=lambda *ends: sum(ends) / 2))

    def run(*steps, relay_class=OutboxRelay):
        store = ListeningStore()
        relay = relay_class(
            store=store,
            publisher=ScriptedPublisher(longest_call=seconds(1)),
            config=OutboxRelayConfig(poll_interval=dt.timedelta(hours=1)),
        )
        remaining_steps = [*steps, "stop"]
        waits = []
        woken_at = []

        def record_wait(name):
            if name == "claim_pending" and woken_at:
                waits.append(clock.now - woken_at.pop())

        def sleep(_wake_up, timeout):
            if woken_at:
                clock.now += timeout
                return False
            take_step(remaining_steps.pop(0), relay, clock)
            woken_at.append(clock.now)
            return True

        store.before = record_wait
        monkeypatch.setattr(WakeUp, "sleep", sleep)
        relay.run()
        return pytest.approx(waits)

    return run


def test_notifications_that_bring_nothing_are_postponed_but_never_dropped(waits_of):
    assert waits_of(*["empty"] * 7) == [0, *BACKOFF]


def test_a_lone_relay_does_not_wait_for_notifications_of_rows_that_it_has_sent(waits_of):
    assert waits_of(*["work", "empty", "empty"] * 3) == [0] * 9


def test_finding_work_ends_the_backoff(waits_of):
    waits = waits_of(*["empty"] * 6, "work", "empty", "empty", "work")

    assert waits == [0, *BACKOFF, 0, 0, 0]


def test_a_pause_ends_the_backoff(waits_of):
    waits = waits_of(*["empty"] * 7, "after a pause", "empty", "work")

    assert waits == [0, *BACKOFF, 0, 0, 0]


def test_a_direct_wake_up_does_not_wait_for_the_backoff(waits_of):
    assert waits_of(*["empty"] * 7, "direct", "empty") == [0, *BACKOFF, 0, 0.1]


def test_empty_rounds_without_a_notification_cause_no_backoff(waits_of):
    assert waits_of(*["direct"] * 7, "work") == [0] * 8


def test_notifications_call_the_wake_of_a_subclass_and_still_back_off(waits_of):
    wakes = []

    class CountingRelay(OutboxRelay):
        def wake(self):
            wakes.append(None)
            super().wake()

    assert waits_of(*["empty"] * 7, relay_class=CountingRelay) == [0, *BACKOFF]
    assert len(wakes) == 7
