"""The limits that ``with_limits`` gives each call to a store."""

import datetime as dt
import threading
import time

import attrs
import pytest

from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox import OutboxRelayConfig
from pragmatic_ddd.application.outbox.sending import store_calls, timeouts
from pragmatic_ddd.ports import PublishPath
from pragmatic_ddd.ports.outbox import current_store_call
from tests.support.waiting import eventually

# So long that only the test's clock can make a call overdue.
TIMEOUT = dt.timedelta(minutes=10)
CONFIG = OutboxRelayConfig(store_timeout=TIMEOUT, lease=dt.timedelta(hours=1))


@attrs.define
class LateClock:
    """Starts in the past, so that the shared watchdog is not left with a time in the future."""

    lag: dt.timedelta = TIMEOUT
    sleep = staticmethod(time.sleep)

    def monotonic(self):
        return time.monotonic() - self.lag.total_seconds()

    def hang_until_interrupted(self):
        interrupted = threading.Event()
        current_store_call.get().interrupt = interrupted.set
        self.lag = dt.timedelta()
        eventually(interrupted.is_set)


@attrs.define
class Store:
    """Each method runs a statement, and returns the timeout that applied to it."""

    internals: object = None

    def claim(self, statement=lambda: None):
        statement()
        return current_store_call.get().timeout

    release = claim


def limited(store):
    return store_calls.with_limits(store, CONFIG, NoMetrics(), PublishPath.RELAY)


@pytest.fixture
def clock(monkeypatch):
    clock = LateClock()
    monkeypatch.setattr(timeouts, "time", clock)
    monkeypatch.setattr(store_calls, "time", clock)
    return clock


def test_a_method_that_timed_out_gets_twice_the_time_until_it_is_fast_again(clock):
    store = limited(Store())

    assert store.claim(clock.hang_until_interrupted) == TIMEOUT

    assert store.release() == TIMEOUT
    assert store.claim() == 2 * TIMEOUT
    assert store.claim() == TIMEOUT


def test_the_internals_of_a_store_have_its_timeout():
    class Internals:
        def claim_single(self):
            return current_store_call.get().timeout

    assert limited(Store(internals=Internals())).internals.claim_single() == TIMEOUT
