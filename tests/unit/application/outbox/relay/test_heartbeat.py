"""A relay's liveness and readiness."""

import threading
import time
from collections import deque
from types import SimpleNamespace

import attrs
import pytest

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.application.outbox.relay import heartbeat
from pragmatic_ddd.application.outbox.relay.collaborators import RelayCollaborators
from pragmatic_ddd.application.outbox.sending import ordered, results, store_calls
from pragmatic_ddd.application.outbox.sending.timeouts import DatabaseWait, watchdog
from pragmatic_ddd.errors import ConfigurationError, OutboxStoreError
from pragmatic_ddd.ports.outbox_copy import Copied
from pragmatic_ddd.testing.faults import ScriptedPublisher, takes, unavailable, waits_for
from pragmatic_ddd_local import CountingMetrics, InMemoryOutboxStore
from tests.support.outbox_builders import a_message, eventually, seconds

_STALL = 0.25


class Clock:
    """Replaces the ``time`` module, so that a slow machine cannot cause a stall."""

    now = 1000.0

    def monotonic(self):
        return self.now


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    for module in (heartbeat, results, ordered, store_calls):
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.fixture
def sleeps(monkeypatch):
    """The delay after each round that a relay has finished."""
    delays, sleep = [], OutboxRelay._sleep

    def record(relay, delay, **options):
        delays.append(delay)
        sleep(relay, delay, **options)

    monkeypatch.setattr(OutboxRelay, "_sleep", record)
    return delays


def a_relay(store=None, publisher=None, metrics=None, **settings):
    defaults = {"stall_timeout": seconds(_STALL), "poll_interval": seconds(0.02)}
    return OutboxRelay(
        store=store or InMemoryOutboxStore(),
        publisher=publisher or a_publisher(),
        metrics=metrics or CountingMetrics(),
        config=OutboxRelayConfig(**defaults | settings),
    )


def a_publisher():
    return ScriptedPublisher(longest_call=seconds(0.1))


def becomes(relay, detail):
    deadline = time.monotonic() + 20
    while not (state := relay.check_health()).detail.startswith(detail):
        assert time.monotonic() < deadline, state
        time.sleep(0.005)
    return state.is_live, state.is_ready


def stays_live(relay, clock, sleeps):
    """Advance the clock past the stall timeout, with a complete round before each step."""
    for _ in range(3):
        sleeps.clear()
        eventually(lambda: len(sleeps) >= 2)
        clock.now += 0.75 * _STALL
        assert relay.check_health().is_live


def test_a_relay_is_live_only_while_it_runs_however_long_it_sleeps(clock, sleeps):
    relay = a_relay(poll_interval=seconds(3600))
    assert becomes(relay, "not running") == (False, False)
    with relay:
        assert relay.check_health().is_live
        assert becomes(relay, "running") == (True, True)
        eventually(lambda: sleeps)
        clock.now += 2 * _STALL
        assert relay.check_health().is_live
    assert becomes(relay, "not running") == (False, False)


def test_a_send_that_hangs_is_a_stall_although_a_backup_thread_keeps_claiming():
    store, publisher, gate = InMemoryOutboxStore(), a_publisher(), threading.Event()
    store.store([a_message()])
    publisher.next(waits_for(gate))
    with a_relay(store, publisher, send_timeout=seconds(0.01), stall_timeout=seconds(0.5)) as relay:
        try:
            assert becomes(relay, "stalled: a send") == (False, False)
        finally:
            gate.set()
        assert becomes(relay, "running") == (True, True)


def test_a_relay_that_hangs_elsewhere_is_stalled():
    gate = threading.Event()

    class Hanging(CountingMetrics):
        def backlog(self, backlog):
            gate.wait(30)

    with a_relay(metrics=Hanging()) as relay:
        try:
            assert becomes(relay, "stalled: no progress") == (False, False)
        finally:
            gate.set()
        assert becomes(relay, "running") == (True, True)


@attrs.frozen
class Copier:
    finds_rows: bool

    def is_available(self):
        return True

    def has_due_rows(self):
        return self.finds_rows

    def copy(self, _request):
        return Copied(
            event_types=[],
            sent=[],
            queues=[],
            waiting=[],
            needs_claim=False,
            is_full=False,
            next_in=None,
            last_in_line=None,
            due_for=seconds(0),
        )


@pytest.mark.parametrize(
    ("new_copier", "is_woken"),
    [
        pytest.param(None, False, id="claim"),
        pytest.param(lambda *_: Copier(finds_rows=False), False, id="nothing to copy"),
        pytest.param(lambda *_: Copier(finds_rows=True), True, id="copy"),
    ],
)
def test_a_relay_is_ready_during_a_long_first_round_once_the_store_answers(new_copier, is_woken):
    is_measuring = threading.Event()
    gate = threading.Event()

    class Hanging(CountingMetrics):
        def backlog(self, backlog):
            is_measuring.set()
            gate.wait(30)

    relay = OutboxRelay(
        store=InMemoryOutboxStore(),
        publisher=a_publisher(),
        metrics=Hanging(),
        _collaborators=RelayCollaborators(new_copier=new_copier),
    )
    if is_woken:
        relay.wake()

    with relay:
        try:
            eventually(is_measuring.is_set)
            assert relay.check_health().is_ready
        finally:
            gate.set()


def test_a_failed_claim_of_the_backup_thread_makes_the_relay_not_ready():
    gate = threading.Event()

    class DownDuringTheSend(InMemoryOutboxStore):
        def claim_pending(self, **arguments):
            if publisher.tried:
                raise OutboxStoreError("the connection was lost")
            return super().claim_pending(**arguments)

    store = DownDuringTheSend()
    store.store([a_message()])
    publisher = a_publisher()
    publisher.next(waits_for(gate))

    with a_relay(store, publisher, send_timeout=seconds(0.01), stall_timeout=seconds(60)) as relay:
        try:
            assert becomes(relay, "the last round failed with OutboxStoreError") == (True, False)
        finally:
            gate.set()


def test_a_broker_outage_is_not_a_stall(clock, sleeps):
    store, publisher = InMemoryOutboxStore(), a_publisher()
    store.store([a_message()])
    with publisher.always(unavailable()), a_relay(store, publisher) as relay:
        assert becomes(relay, "the broker is unavailable") == (True, False)
        stays_live(relay, clock, sleeps)


def test_a_store_call_that_cannot_be_interrupted_is_not_a_stall():
    gate = threading.Event()

    class Hanging(InMemoryOutboxStore):
        def claim_pending(self, **_):
            gate.wait(30)
            return []

    with a_relay(Hanging(), store_timeout=seconds(0.01)) as relay:
        try:
            assert becomes(relay, "waiting for the database for 1 s") == (True, False)
        finally:
            gate.set()
        assert becomes(relay, "running") == (True, True)


@pytest.mark.parametrize(
    ("timeouts", "waited", "is_stalled"),
    [
        pytest.param(4, 121, True, id="hanging"),
        pytest.param(7, 119, False, id="within-the-stall-timeout"),
        pytest.param(3, 200, False, id="within-its-own-timeouts"),
        pytest.param(1, 3600, False, id="frozen-process"),
    ],
)
def test_a_connect_must_outlast_the_stall_timeout_and_its_own(clock, timeouts, waited, is_stalled):
    config = OutboxRelayConfig()
    store = a_store_with_a_database()
    connect = a_wait_of(store, is_connect=True)

    with connect:
        for _ in range(timeouts):
            connect.check(connect.due_at)
        clock.now = connect.started_at + waited

        assert bool(heartbeat.check_connects(config, store)) is is_stalled
        assert heartbeat.check_connects(config, a_store_with_a_database()) is None


def test_a_younger_connect_does_not_hide_one_that_hangs(clock):
    store = a_store_with_a_database()
    old_connect = a_wait_of(store, is_connect=True)
    young_connect = a_wait_of(store, is_connect=True)

    with old_connect, young_connect:
        for connect in [old_connect, young_connect] * 4:
            connect.check(connect.due_at)
        clock.now = old_connect.started_at + 150
        young_connect.started_at = clock.now - 60

        stall = heartbeat.check_connects(OutboxRelayConfig(), store)

    assert "has not returned for 150 s" in stall.detail


def test_a_send_is_not_a_stall_while_it_waits_for_the_deliveries(clock):
    store = a_store_with_a_database()
    monitor = heartbeat.Heartbeat(OutboxRelayConfig(), SimpleNamespace(is_unavailable=False), store)
    monitor.round_ended()
    batch = results.Batch([], deque(), 1, lambda: False)
    monitor.add_batch(batch)
    statement = a_wait_of(store, is_connect=False)

    with statement:
        batch.add_sender().call = (a_message("m1"), statement.started_at)
        clock.now = statement.started_at + 600
        during_the_lock = monitor.check()
    clock.now += 1
    just_after_it = monitor.check()
    clock.now += 120
    much_later = monitor.check()

    assert (during_the_lock.is_live, during_the_lock.is_ready) == (True, False)
    assert (just_after_it.is_live, much_later.is_live) == (True, False)


def a_store_with_a_database():
    internals = SimpleNamespace(
        claim_single=len, claim_jobs=len, has_sendable=len, latest_topics=len
    )
    internals.database = object()
    return SimpleNamespace(internals=internals)


def a_wait_of(store, *, is_connect):
    """The watchdog's thread uses the real clock, so only the test finds this overdue."""
    subject = DatabaseWait(store.internals.database, is_connect=is_connect)
    return watchdog().watching(3600, lambda: 3600, subject)


def test_a_store_that_fails_within_a_longer_store_timeout_is_not_a_stall(clock, sleeps):
    is_hanging, gate = threading.Event(), threading.Event()

    class Down(InMemoryOutboxStore):
        def claim_pending(self, **_):
            is_hanging.set()
            gate.wait(30)
            raise OutboxStoreError("secret")

    with a_relay(Down(), store_timeout=seconds(60)) as relay:
        try:
            eventually(is_hanging.is_set)
            clock.now += 2 * _STALL
            assert becomes(relay, "waiting for the database") == (True, False)
        finally:
            gate.set()
        stays_live(relay, clock, sleeps)
        assert relay.check_health().detail == "the last round failed with OutboxStoreError"


def test_the_stall_timeout_must_exceed_the_longest_call():
    with pytest.raises(ConfigurationError, match=r"outbox\.stall-timeout .* longest call"):
        a_relay(stall_timeout=seconds(0.1))


def test_a_relay_that_keeps_sending_is_live_without_a_store_call(clock):
    store, publisher = InMemoryOutboxStore(), a_publisher()
    store.store([a_message(f"m{number}") for number in range(40)])
    relay = a_relay(store, publisher, stall_timeout=seconds(1), send_timeout=seconds(60))
    is_live = []

    def pass_time(duration):
        clock.now += duration.total_seconds()
        is_live.append(relay.check_health().is_live)

    with publisher.always(takes(seconds(0.05), pass_time)), relay:
        eventually(lambda: len(publisher.delivered) == 40)

    assert is_live == [True] * 40
