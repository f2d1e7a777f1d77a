"""OutboxRelay: the wait after claims that are slow and empty."""

import datetime as dt
import time
from types import SimpleNamespace

import pytest

from pragmatic_ddd.application.background.threads import WakeUp
from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.application.outbox.relay import loop
from pragmatic_ddd.application.outbox.relay.loop import EmptyClaimBackoff
from pragmatic_ddd.testing.faults import ScriptedPublisher
from tests.support.outbox_builders import WatchedStore, a_message, seconds

HOUR = dt.timedelta(hours=1)


def a_relay(store):
    config = OutboxRelayConfig(batch_size=1, poll_interval=HOUR)
    publisher = ScriptedPublisher(longest_call=seconds(1))
    return OutboxRelay(store=store, publisher=publisher, config=config)


def backoff_after(*claim_seconds, longest=HOUR):
    backoff = EmptyClaimBackoff(longest=longest)
    backoff.lookup_seconds = 0.0
    for duration in claim_seconds:
        backoff.record_empty_claim(time.monotonic() - duration)
    return backoff.remaining().total_seconds()


@pytest.fixture
def clock(monkeypatch):
    """The clock of the relay's loop, which only the test advances."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(loop, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


@pytest.fixture
def waits_of(clock, monkeypatch):
    """Return how long a relay that is always woken waits after each of its rounds."""

    def run(message_counts, *, claim_seconds, lookup_seconds=0.0, next_due=None):
        store = WatchedStore()
        relay = a_relay(store)
        counts = iter(message_counts)
        waits = []

        def take_time(name):
            if name == "claim_pending":
                clock.now += claim_seconds
                store.store([a_message() for _ in range(next(counts))])
                waits.append(0.0)
                if len(waits) == len(message_counts):
                    relay.stop()

        def look_up(_store):
            clock.now += lookup_seconds
            return next_due

        def sleep(_wake_up, timeout):
            is_woken = next_due is None and timeout > 2 * claim_seconds
            if not is_woken:
                clock.now += timeout
                waits[-1] += timeout
            return is_woken

        store.before = take_time
        monkeypatch.setattr(WatchedStore, "next_due_in", look_up)
        monkeypatch.setattr(WakeUp, "sleep", sleep)
        relay.run()
        return waits[:-1]

    return run


def test_a_relay_that_is_woken_claims_for_at_most_half_of_the_time(waits_of):
    assert waits_of([0, 0, 0, 0], claim_seconds=1.0) == [0.0, 1.0, 1.0]


def test_a_message_that_is_due_soon_does_not_shorten_the_wait(waits_of):
    waits = waits_of([0, 0, 0, 0], claim_seconds=1.0, next_due=seconds(0.25))

    assert waits == [0.25, 1.0, 1.0]


def test_slow_claims_that_find_messages_follow_each_other_at_once(waits_of):
    assert waits_of([0, 1, 1, 1, 0], claim_seconds=1.0) == [0.0] * 4


def test_a_claim_that_finds_messages_ends_a_series_of_empty_ones(waits_of):
    assert waits_of([0, 0, 1, 0, 0, 0], claim_seconds=1.0) == [0.0, 1.0, 0.0, 0.0, 1.0]


def test_the_round_trips_to_a_distant_database_cause_no_wait(waits_of):
    assert waits_of([0, 0, 0, 0], claim_seconds=0.5, lookup_seconds=0.0625) == [0.0] * 3


def test_the_wait_is_as_long_as_the_shorter_of_the_last_two_claims():
    assert 90 < backoff_after(300, 100) < 110
    assert 90 < backoff_after(100, 300) < 110


@pytest.mark.parametrize("claim_seconds", [[100], [0, 100], [100, 0], [0.01, 0.01]])
def test_fast_claims_and_a_single_slow_one_cause_no_wait(claim_seconds):
    assert backoff_after(*claim_seconds) == 0


def test_claims_cause_no_wait_until_a_lookup_shows_the_databases_distance():
    backoff = EmptyClaimBackoff(longest=HOUR)

    for _ in range(2):
        backoff.record_empty_claim(time.monotonic() - 100)

    assert backoff.remaining() == seconds(0)


def test_the_wait_never_exceeds_the_poll_interval():
    assert 20 < backoff_after(100, 100, longest=seconds(30)) <= 30
