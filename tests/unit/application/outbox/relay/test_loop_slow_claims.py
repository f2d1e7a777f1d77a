"""OutboxRelay: the wait after claims that are slow and empty."""

import datetime as dt
import itertools
import time

import pytest

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.application.outbox.relay.loop import EmptyClaimBackoff
from pragmatic_ddd.testing.faults import ScriptedPublisher
from tests.support.outbox_builders import WatchedStore, a_message, eventually, seconds

SLOW_SECONDS = 0.12
HOUR = dt.timedelta(hours=1)


def a_relay(store):
    config = OutboxRelayConfig(batch_size=1, poll_interval=HOUR)
    publisher = ScriptedPublisher(longest_call=seconds(1))
    return OutboxRelay(store=store, publisher=publisher, config=config)


def backoff_after(*claim_seconds, longest=HOUR):
    backoff = EmptyClaimBackoff(longest=longest)
    for duration in claim_seconds:
        backoff.record_empty_claim(time.monotonic() - duration)
    return backoff.remaining().total_seconds()


@pytest.mark.parametrize("cause", ["a wake-up", "a message that is due soon"])
def test_the_relay_claims_for_at_most_half_of_the_time(cause, monkeypatch):
    store = WatchedStore()
    relay = a_relay(store)
    starts = []

    def claim_slowly(name):
        if name == "claim_pending":
            starts.append(time.monotonic())
            if cause == "a wake-up":
                relay.wake()
            time.sleep(SLOW_SECONDS)

    store.before = claim_slowly
    if cause == "a message that is due soon":
        monkeypatch.setattr(WatchedStore, "next_due_in", lambda _: seconds(0.001))

    with relay:
        # Nothing else starts a round in time, so this also shows that no wake-up is lost.
        eventually(lambda: len(starts) >= 4)

    _, *intervals = (later - earlier for earlier, later in itertools.pairwise(starts))
    assert min(intervals) >= 2 * SLOW_SECONDS


def test_slow_claims_that_find_messages_follow_each_other_at_once(monkeypatch):
    store = WatchedStore()
    store.store([a_message(of="1") for _ in range(3)])
    store.before = lambda name: time.sleep(SLOW_SECONDS if name == "claim_pending" else 0)
    relay = a_relay(store)
    delays = []

    def record_delay(_relay, delay, *, may_be_woken):
        delays.append(delay)
        if len(delays) == 3:
            relay.stop()

    monkeypatch.setattr(OutboxRelay, "_sleep", record_delay)

    relay.run()

    assert delays == [seconds(0)] * 3


def test_the_wait_is_as_long_as_the_shorter_of_the_last_two_claims():
    assert 90 < backoff_after(300, 100) < 110
    assert 90 < backoff_after(100, 300) < 110


@pytest.mark.parametrize("claim_seconds", [[100], [0, 100], [100, 0], [0.01, 0.01]])
def test_fast_claims_and_a_single_slow_one_cause_no_wait(claim_seconds):
    assert backoff_after(*claim_seconds) == 0


def test_the_wait_never_exceeds_the_poll_interval():
    assert 20 < backoff_after(100, 100, longest=seconds(30)) <= 30
