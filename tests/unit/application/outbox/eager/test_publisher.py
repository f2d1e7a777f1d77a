"""EagerOutboxPublisher: ordering, capacity, outages and shutdown."""

import logging
import threading
import time
from collections.abc import Callable, Iterator
from queue import Queue

import pytest

from pragmatic_ddd.application.background.threads import JoinableThread
from pragmatic_ddd.application.outbox import (
    BrokerHealth,
    EagerOutboxPublisher,
    EagerPoolConfig,
    OutboxRelayConfig,
)
from pragmatic_ddd.application.outbox.eager.queue import EagerQueue
from pragmatic_ddd.errors import BrokerUnavailableError, ConfigurationError, OutboxStoreError
from pragmatic_ddd.ports import Delivered, OutboxMessage, OutboxStatus, PublishPath, Receipt
from pragmatic_ddd.ports.outbox_claim import current_claims
from pragmatic_ddd.testing.faults import (
    ScriptedPublisher,
    fails,
    raises,
    rejects,
    unavailable,
    waits_for,
)
from pragmatic_ddd_local import CountingMetrics
from tests.support.outbox_builders import (
    DEADLINE,
    FAR_AWAY,
    Gate,
    WatchedStore,
    a_message,
    eventually,
    failing,
    push,
    seconds,
    status,
    store_owned,
)

MakeEager = Callable[..., EagerOutboxPublisher]


@pytest.fixture
def store() -> WatchedStore:
    return WatchedStore()


@pytest.fixture
def publisher() -> ScriptedPublisher:
    return ScriptedPublisher(longest_call=seconds(1))


@pytest.fixture(autouse=True)
def set_join_timeout(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Set how long ``shutdown`` waits for threads beyond the longest call; generous by default."""

    def set_to(timeout: float) -> None:
        margin = f"{EagerOutboxPublisher.__module__}._JOIN_MARGIN"
        monkeypatch.setattr(margin, seconds(timeout))

    set_to(DEADLINE.total_seconds())
    return set_to


@pytest.fixture
def metrics() -> CountingMetrics:
    return CountingMetrics()


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    """Opened at teardown, so that no thread keeps waiting."""
    gate = threading.Event()
    yield gate
    gate.set()


@pytest.fixture
def make_eager(
    store: WatchedStore,
    publisher: ScriptedPublisher,
    metrics: CountingMetrics,
    gate: threading.Event,
) -> Iterator[MakeEager]:
    made: list[EagerOutboxPublisher] = []

    def make(
        *,
        workers: int = 4,
        queue_size: int = 1000,
        shutdown_timeout: float = 30.0,
        wake_relay: Callable[[], None] = lambda: None,
        config: OutboxRelayConfig | None = None,
    ) -> EagerOutboxPublisher:
        pool = EagerPoolConfig(
            workers=workers, queue_size=queue_size, shutdown_timeout=seconds(shutdown_timeout)
        )
        eager = EagerOutboxPublisher(
            store=store,
            publisher=publisher,
            config=config or OutboxRelayConfig(send_timeout=DEADLINE),
            pool=pool,
            metrics=metrics,
            wake_relay=wake_relay,
        )
        made.append(eager)
        return eager

    yield make
    gate.set()
    for eager in made:
        eager.shutdown()


@pytest.fixture
def eager(make_eager: MakeEager) -> EagerOutboxPublisher:
    return make_eager()


def is_idle(eager: EagerOutboxPublisher) -> bool:
    return eager.wait_until_idle(DEADLINE)


def test_a_row_claimed_on_insert_is_sent_without_another_claim(
    eager: EagerOutboxPublisher,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    metrics: CountingMetrics,
) -> None:
    push(eager, a_message("m1"))

    assert is_idle(eager)
    assert publisher.delivered_ids() == ["m1"]
    assert status(store, "m1") is OutboxStatus.SENT
    assert store.calls == [("mark_sent", 1)]
    assert metrics.count("published", path=PublishPath.EAGER) == 1


def test_the_receipt_is_kept(eager: EagerOutboxPublisher, store: WatchedStore) -> None:
    push(eager, a_message("m1"))

    assert is_idle(eager)
    entry = store.find("m1")
    assert entry is not None
    assert entry.receipt == "scripted: m1"


def test_a_row_without_an_owner_is_claimed_and_then_sent(
    eager: EagerOutboxPublisher, store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    push(eager, a_message("m1", version=None))

    assert is_idle(eager)
    assert publisher.delivered_ids() == ["m1"]
    assert store.names() == ["claim", "mark_sent"]


def test_a_successor_is_sent_as_soon_as_its_predecessor_is_marked_sent(
    eager: EagerOutboxPublisher,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    gate: threading.Event,
) -> None:
    publisher.on("m1", waits_for(gate))
    push(eager, a_message("m1"))
    eventually(lambda: publisher.tried)
    (second,) = push(eager, a_message("m2"))
    assert second.claim is None, "its predecessor is unsent"

    gate.set()

    assert is_idle(eager)
    assert publisher.delivered_ids() == ["m1", "m2"]
    assert store.names() == ["mark_sent", "claim", "mark_sent"]


def test_the_order_of_an_aggregate_is_kept_by_many_workers(
    make_eager: MakeEager, publisher: ScriptedPublisher
) -> None:
    eager = make_eager(workers=8)

    for number in range(400):
        push(eager, a_message(f"{number % 10}-{number:03}", of=str(number % 10)))

    assert is_idle(eager)
    delivered = publisher.delivered_ids()
    assert len(delivered) == 400
    for aggregate in range(10):
        lane = [message_id for message_id in delivered if message_id.startswith(f"{aggregate}-")]
        assert lane == sorted(lane)


def test_out_of_order_announcements_are_sent_in_order_without_the_relay(
    eager: EagerOutboxPublisher,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    metrics: CountingMetrics,
) -> None:
    reservations = [eager.reserve(1), eager.reserve(1)]
    first = store.store([a_message("m1")], reservation=reservations[0])
    second = store.store([a_message("m2", version=2)], reservation=reservations[1])

    eager.announce(second, reservations[1])
    eager.announce(first, reservations[0])

    assert is_idle(eager)
    assert publisher.delivered_ids() == ["m1", "m2"]
    assert metrics.count("left_to_relay") == 0


def test_results_are_batched_while_the_store_is_slow(
    eager: EagerOutboxPublisher,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    gate: threading.Event,
) -> None:
    def slow(name: str) -> None:
        assert gate.wait(DEADLINE.total_seconds())

    store.before = slow
    push(eager, a_message(of="0"))
    eventually(lambda: store.calls)
    for number in range(1, 51):
        push(eager, a_message(of=str(number)))
    eventually(lambda: len(eager._queue._finished) == 50)

    gate.set()

    assert is_idle(eager)
    assert store.calls == [("mark_sent", 1), ("mark_sent", 50)]


def test_a_failure_drops_the_rest_of_the_lane_and_wakes_the_relay(
    make_eager: MakeEager,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    metrics: CountingMetrics,
    gate: threading.Event,
) -> None:
    woken = threading.Event()
    eager = make_eager(wake_relay=woken.set)
    publisher.on("m1", waits_for(gate), fails())
    publisher.on("m2", fails("no disk"))
    push(eager, a_message("m1"), a_message("m2"), a_message("m3"))
    eventually(lambda: publisher.tried)
    push(eager, a_message("m4", version=2))
    push(eager, a_message("of another", of="2"))

    gate.set()

    assert is_idle(eager)
    assert sorted(publisher.delivered_ids()) == ["m1", "of another"]
    assert [message.message_id for message in publisher.tried].count("m2") == 1, (
        "the relay tries it again"
    )
    eventually(woken.is_set)
    eventually(lambda: metrics.count("left_to_relay") == 2)
    assert ("release", 1) in store.calls, "the owned row is released immediately"
    entry = store.find("m2")
    assert entry is not None
    assert "no disk" in (entry.last_error or "")
    assert entry.attempts == 1


def test_a_message_left_by_a_full_queue_is_relayed_once_its_predecessor_is_sent(
    make_eager: MakeEager, store: WatchedStore, publisher: ScriptedPublisher, gate: threading.Event
) -> None:
    woken: list[OutboxStatus] = []

    def wake() -> None:
        predecessor = store.find("m1")
        assert predecessor is not None
        woken.append(predecessor.status)

    eager = make_eager(queue_size=1, wake_relay=wake)
    publisher.on("m1", waits_for(gate))
    push(eager, a_message("m1"))
    push(eager, a_message("m2", version=2))
    push(eager, a_message("of another", of="2"))
    assert set(woken) == {OutboxStatus.PENDING}, "too early: m2 is hidden behind m1"

    gate.set()

    eventually(lambda: woken[-1] == OutboxStatus.SENT)
    assert [
        claim.message.message_id for claim in store.claim_pending(batch_size=9, lease=DEADLINE)
    ] == [
        "m2",
        "of another",
    ]


def test_a_single_failure_wakes_the_relay(
    make_eager: MakeEager, publisher: ScriptedPublisher, metrics: CountingMetrics
) -> None:
    woken = threading.Event()
    eager = make_eager(wake_relay=woken.set)
    publisher.next(fails())

    push(eager, a_message())

    assert is_idle(eager)
    eventually(woken.is_set)
    assert metrics.count("left_to_relay") == 0, "it was tried"


def test_a_final_error_ends_in_a_dead_letter(
    eager: EagerOutboxPublisher, store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    publisher.next(rejects("too large"))

    push(eager, a_message("m1"))

    assert is_idle(eager)
    assert status(store, "m1") is OutboxStatus.FAILED


def test_a_message_past_its_grace_period_is_released_unsent(
    make_eager: MakeEager, store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    woken = threading.Event()
    eager = make_eager(wake_relay=woken.set, config=OutboxRelayConfig(grace=seconds(4)))
    reservation = eager.reserve(1)
    store.monotonic = lambda: eager.monotonic() - 4.0  # as if it had waited that long

    eager.announce(store.store([a_message("m1")], reservation=reservation), reservation)

    assert is_idle(eager)
    eventually(woken.is_set)
    assert publisher.tried == []
    assert store.names() == ["release"]


def test_a_full_queue_reserves_nothing_and_leaves_new_messages_to_the_relay(
    make_eager: MakeEager,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    metrics: CountingMetrics,
    gate: threading.Event,
) -> None:
    woken = threading.Event()
    eager = make_eager(queue_size=2, wake_relay=woken.set)
    with publisher.always(waits_for(gate)):
        push(eager, a_message(of="1"), a_message(of="2"))

        assert eager.reserve(1) is None
        (left,) = push(eager, a_message("m3", of="3"))

        assert left.claim is None
        assert woken.is_set()
        assert metrics.count("left_to_relay") == 1
        assert [
            claim.message.message_id for claim in store.claim_pending(batch_size=9, lease=DEADLINE)
        ]
        gate.set()
        assert is_idle(eager)
    assert eager.reserve(2) is not None


def test_more_than_the_queue_can_ever_hold_is_left_to_the_relay(make_eager: MakeEager) -> None:
    eager = make_eager(queue_size=2)

    assert eager.reserve(3) is None


def test_a_cancelled_reservation_frees_its_capacity(make_eager: MakeEager) -> None:
    eager = make_eager(queue_size=1)
    reservation = eager.reserve(1)
    assert reservation is not None
    assert eager.reserve(1) is None

    eager.cancel(reservation)

    assert eager.reserve(1) is not None


def test_an_empty_announcement_frees_its_capacity(make_eager: MakeEager) -> None:
    eager = make_eager(queue_size=1)
    reservation = eager.reserve(1)

    eager.announce([], reservation)

    assert eager.reserve(1) is not None
    assert eager._threads == []


def test_a_closed_publisher_reserves_nothing_and_releases_owned_rows(
    eager: EagerOutboxPublisher,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    metrics: CountingMetrics,
) -> None:
    reservation = eager.reserve(2)
    stored = store.store([a_message("m1"), a_message("m2", of="2")], reservation=reservation)
    eager.shutdown()

    eager.announce(stored, reservation)

    assert eager.reserve(1) is None
    assert store.calls == [("release", 2)]
    assert metrics.count("left_to_relay") == 2
    assert publisher.tried == []
    assert len(store.claim_pending(batch_size=9, lease=DEADLINE)) == 2, "due at once"


def explode() -> None:
    raise ZeroDivisionError("the relay is gone")


@pytest.mark.parametrize("error", [OutboxStoreError("no connection"), ZeroDivisionError()])
def test_announcing_never_raises_whatever_the_outbox_and_the_relay_do(
    make_eager: MakeEager, store: WatchedStore, metrics: CountingMetrics, error: Exception
) -> None:
    eager = make_eager(wake_relay=explode)
    reservation = eager.reserve(1)
    stored = store.store([a_message("m1")], reservation=reservation)
    eager.shutdown()

    def before(name: str) -> None:
        raise error

    store.before = before

    eager.announce(stored, reservation)

    assert metrics.count("left_to_relay") == 1, "counted once"


def test_a_publisher_that_breaks_its_contract_fails_its_message_only(
    make_eager: MakeEager, store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    eager = make_eager(wake_relay=explode)
    publisher.on("m1", raises(ZeroDivisionError("a bug")))

    push(eager, a_message("m1", of="1"))
    push(eager, a_message("m2", of="2"))

    assert is_idle(eager)
    assert publisher.delivered_ids() == ["m2"]
    entry = store.find("m1")
    assert entry is not None
    assert entry.attempts == 1


def test_a_store_error_is_logged_once_and_the_result_is_written_after_recovery(
    eager: EagerOutboxPublisher,
    store: WatchedStore,
    caplog: pytest.LogCaptureFixture,
) -> None:
    store.before = failing("mark_sent", times=3)

    push(eager, a_message("m1"))

    assert is_idle(eager), "the write is retried without any new work"
    assert status(store, "m1") is OutboxStatus.SENT
    assert store.names() == ["mark_sent"] * 4
    assert [record.levelno for record in caplog.records] == [logging.ERROR]


def test_system_exit_does_not_end_the_result_writer_thread(
    eager: EagerOutboxPublisher, store: WatchedStore
) -> None:
    times = iter([True])

    def exit_once(_: str) -> None:
        if next(times, False):
            raise SystemExit(1)

    store.before = exit_once

    push(eager, a_message("m1"))

    assert is_idle(eager)
    assert status(store, "m1") is OutboxStatus.SENT


def test_the_store_error_backoff_grows_and_resets_after_a_success(
    eager: EagerOutboxPublisher,
    store: WatchedStore,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(EagerQueue, "pause", lambda _, seconds: pauses.append(seconds))

    store.before = failing("mark_sent", times=3)
    push(eager, a_message(of="1"))
    assert is_idle(eager)
    store.before = failing("mark_sent")
    push(eager, a_message(of="2"))
    assert is_idle(eager)

    first, second, third, first_again = pauses
    assert 0.05 <= first <= 0.1 <= second <= 0.2 <= third <= 0.4
    assert 0.05 <= first_again <= 0.1
    assert [record.levelno for record in caplog.records] == [logging.ERROR] * 2


def test_a_failed_release_is_repeated_when_the_store_recovers(
    make_eager: MakeEager, store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    calls: list[str] = []
    eager = make_eager(wake_relay=lambda: calls.append("woken"))
    store.before = failing("retry_later", times=2)
    publisher.on("m1", fails())

    push(eager, a_message("m1"), a_message("m2"))

    assert is_idle(eager)
    assert publisher.delivered_ids() == []
    assert store.names().count("retry_later") == 3
    assert store.names().count("release") == 1
    eventually(lambda: calls)


def test_a_claim_that_fails_is_retried(
    eager: EagerOutboxPublisher, store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    store.before = failing("claim", times=2)

    push(eager, a_message("m1", version=None))

    assert is_idle(eager)
    assert publisher.delivered_ids() == ["m1"]


@pytest.mark.parametrize("asked", ["claim", "unclaimed"])
def test_a_claim_is_retried_until_another_process_has_sent_the_predecessor(
    eager: EagerOutboxPublisher, store: WatchedStore, publisher: ScriptedPublisher, asked: str
) -> None:
    (theirs,) = store_owned(store, a_message("theirs"))
    push(eager, a_message("ours", version=2))
    eventually(lambda: store.names().count(asked) >= 2)
    assert publisher.tried == []

    assert theirs.claim is not None
    store.mark_sent([Delivered(claimed=theirs.claim, receipt="")])

    assert is_idle(eager)
    assert publisher.delivered_ids() == ["ours"]


def test_a_row_claimed_by_a_relay_frees_its_queue_capacity(
    make_eager: MakeEager, store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    eager = make_eager(queue_size=1)
    (theirs,) = store_owned(store, a_message("theirs"))
    push(eager, a_message("ours", version=2))
    eventually(lambda: "claim" in store.names())
    next_claim = store.before = Gate("claim")
    eventually(next_claim.is_reached.is_set)

    assert theirs.claim is not None
    store.mark_sent([Delivered(claimed=theirs.claim, receipt="")])
    (ours,) = store.claim_pending(batch_size=1, lease=DEADLINE)
    next_claim.open()

    assert is_idle(eager), "well before grace, and while the relay still sends"
    push(eager, a_message("another", of="2"))
    assert is_idle(eager)
    assert publisher.delivered_ids() == ["another"]
    assert store.mark_sent([Delivered(claimed=ours, receipt="")]) == 1


def test_a_row_blocked_by_another_process_for_too_long_is_left_to_the_relay(
    make_eager: MakeEager, store: WatchedStore, metrics: CountingMetrics
) -> None:
    woken = threading.Event()
    eager = make_eager(wake_relay=woken.set, config=OutboxRelayConfig(grace=seconds(600)))
    store_owned(store, a_message("theirs"))
    now = eager.monotonic

    push(eager, a_message("ours", version=2))
    eventually(lambda: "claim" in store.names())
    eager._queue.monotonic = lambda: now() + 601

    assert is_idle(eager)
    eventually(woken.is_set)
    assert metrics.count("left_to_relay") == 1


def test_in_an_outage_nothing_is_reserved_and_queued_messages_are_released(
    make_eager: MakeEager,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    gate: threading.Event,
) -> None:
    woken = threading.Event()
    eager = make_eager(workers=1, wake_relay=woken.set)
    eager.health.monotonic = lambda: 0.0  # no probe is ever due
    publisher.on("m0", waits_for(gate))
    publisher.on("m1", unavailable())
    for number in range(10):
        push(eager, a_message(f"m{number}", of=str(number)))

    gate.set()

    assert is_idle(eager)
    assert [message.message_id for message in publisher.tried] == ["m0", "m1"]
    assert eager.reserve(1) is None
    assert woken.is_set()
    push(eager, a_message("m10", of="10"))
    assert is_idle(eager)
    assert len(publisher.tried) == 2


def test_the_broker_is_probed_with_one_lane_and_its_return_wakes_the_relay(
    store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    clock = {"now": 1000.0}
    health = BrokerHealth(monotonic=lambda: clock["now"])
    woken: list[str] = []
    with EagerOutboxPublisher(
        store=store, publisher=publisher, health=health, wake_relay=lambda: woken.append("woken")
    ) as eager:
        health.failed("m", BrokerUnavailableError("m", "topic", "refused"))
        assert eager.reserve(1) is None
        clock["now"] += health.probe_in.total_seconds()

        reservations = [eager.reserve(1), eager.reserve(1)]
        assert None not in reservations, "the first send becomes the probe"
        push(eager, a_message("m1"))

        assert is_idle(eager)
        assert publisher.delivered_ids() == ["m1"]
        assert not health.is_unavailable
        assert woken == ["woken"]


def test_an_unowned_row_may_be_the_probe_too(
    store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    clock = {"now": 1000.0}
    health = BrokerHealth(monotonic=lambda: clock["now"])
    with EagerOutboxPublisher(store=store, publisher=publisher, health=health) as eager:
        health.failed("m", BrokerUnavailableError("m", "topic", "refused"))
        clock["now"] += health.probe_in.total_seconds()

        push(eager, a_message("m1", version=None))

        assert is_idle(eager)
        assert not health.is_unavailable


def test_a_probe_that_fails_keeps_the_next_one_waiting(
    store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    clock = {"now": 1000.0}
    health = BrokerHealth(monotonic=lambda: clock["now"])
    with EagerOutboxPublisher(store=store, publisher=publisher, health=health) as eager:
        health.failed("m", BrokerUnavailableError("m", "topic", "refused"))
        clock["now"] += health.probe_in.total_seconds()
        publisher.next(unavailable())

        push(eager, a_message("m1"))

        assert is_idle(eager)
        assert len(publisher.tried) == 1
        assert eager.reserve(1) is None


def test_an_unsent_probe_is_available_again(
    store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    clock = {"now": 1000.0}
    health = BrokerHealth(monotonic=lambda: clock["now"])
    with EagerOutboxPublisher(store=store, publisher=publisher, health=health) as eager:
        health.failed("m", BrokerUnavailableError("m", "topic", "refused"))
        clock["now"] += health.probe_in.total_seconds()
        late = eager.reserve(1)
        store.monotonic = lambda: eager.monotonic() - 60.0

        eager.announce(store.store([a_message("late")], reservation=late), late)

        assert is_idle(eager)
        assert publisher.tried == []
        assert eager.reserve(1) is not None


def test_an_unexpected_store_error_does_not_block_shutdown(
    make_eager: MakeEager,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    caplog: pytest.LogCaptureFixture,
) -> None:
    eager = make_eager(shutdown_timeout=0.05)

    def broken(name: str) -> None:
        raise ZeroDivisionError("a bug")

    store.before = broken
    push(eager, a_message("m1"))
    eventually(lambda: publisher.delivered)
    eventually(lambda: caplog.records)

    assert eager.shutdown()

    assert all(record.exc_info for record in caplog.records)


def test_shutdown_sends_what_is_queued(
    make_eager: MakeEager, store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    eager = make_eager(workers=1)
    for number in range(100):
        push(eager, a_message(of=str(number)))

    assert eager.shutdown()

    assert len(publisher.delivered) == 100
    assert store.backlog().pending == 0


def test_shutdown_claims_and_sends_a_message_behind_its_own_send(
    eager: EagerOutboxPublisher, publisher: ScriptedPublisher, gate: threading.Event
) -> None:
    publisher.on("paid", waits_for(gate))
    push(eager, a_message("paid"))
    eventually(lambda: publisher.tried)
    push(eager, a_message("shipped", version=2))
    ending = threading.Thread(target=eager.shutdown)
    ending.start()
    eventually(lambda: eager._queue.is_closing)

    gate.set()
    ending.join(DEADLINE.total_seconds())

    assert publisher.delivered_ids() == ["paid", "shipped"]


def test_shutdown_tries_once_more_to_claim_a_message_that_was_blocked(
    eager: EagerOutboxPublisher, store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    eager._queue.monotonic = lambda: 0.0  # no further claim becomes due
    (theirs,) = store_owned(store, a_message("theirs"))
    push(eager, a_message("ours", version=2))
    eventually(eager._queue._lanes.next_claim_at)
    store.mark_sent([Delivered(claimed=theirs.claim, receipt="")])

    assert eager.shutdown()

    assert publisher.delivered_ids() == ["ours"]


def test_shutdown_releases_unsent_messages_in_one_call_after_its_timeout(
    make_eager: MakeEager,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    metrics: CountingMetrics,
    gate: threading.Event,
) -> None:
    eager = make_eager(workers=1, shutdown_timeout=0.05)
    publisher.on("m0", waits_for(gate))
    for number in range(20):
        push(eager, a_message(f"m{number}", of=str(number)))
    eventually(lambda: publisher.tried)
    results: list[bool] = []
    thread = threading.Thread(target=lambda: results.append(eager.shutdown()))
    thread.start()
    eventually(lambda: eager._queue.is_aborted)

    gate.set()
    thread.join(DEADLINE.total_seconds())

    assert results == [True]
    assert publisher.delivered_ids() == ["m0"]
    assert sorted(store.calls) == [("mark_sent", 1), ("release", 19)]
    assert metrics.count("left_to_relay") == 19


def test_an_outage_stops_the_lanes_in_flight(
    make_eager: MakeEager, publisher: ScriptedPublisher, gate: threading.Event
) -> None:
    eager = make_eager(workers=2)
    eager.health.monotonic = lambda: 0.0  # no probe is ever due
    publisher.on("a1", waits_for(gate))
    publisher.on("b1", unavailable())
    push(eager, a_message("a1", of="a"), a_message("a2", of="a"))
    eventually(lambda: publisher.tried)
    push(eager, a_message("b1", of="b"))
    eventually(lambda: eager.health.is_unavailable)

    gate.set()

    assert is_idle(eager)
    assert publisher.delivered_ids() == ["a1"]


def test_unclaimed_rows_are_left_to_the_relay_in_an_outage(
    eager: EagerOutboxPublisher, store: WatchedStore, metrics: CountingMetrics
) -> None:
    store_owned(store, a_message("theirs"))
    push(eager, a_message("ours", version=2))
    eventually(lambda: "claim" in store.names())

    eager.health._next_probe = FAR_AWAY

    assert is_idle(eager)
    eventually(lambda: metrics.count("left_to_relay") == 1)


def test_shutdown_does_not_wait_for_what_another_process_holds(
    make_eager: MakeEager, store: WatchedStore, metrics: CountingMetrics
) -> None:
    eager = make_eager(shutdown_timeout=600.0, config=OutboxRelayConfig(grace=seconds(600)))
    store_owned(store, a_message("theirs"))
    push(eager, a_message("ours", version=2))
    eventually(lambda: "claim" in store.names())
    begun = time.monotonic()

    assert eager.shutdown()

    assert time.monotonic() - begun < 60
    assert metrics.count("left_to_relay") == 1


def test_shutdown_ends_a_lane_after_the_send_in_flight(
    make_eager: MakeEager,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    gate: threading.Event,
) -> None:
    eager = make_eager(workers=1, shutdown_timeout=0.01)
    publisher.on("m1", waits_for(gate))
    push(eager, a_message("m1"), a_message("m2"))
    eventually(lambda: publisher.tried)
    ending = threading.Thread(target=eager.shutdown)
    ending.start()
    eventually(lambda: eager._queue.is_aborted)

    gate.set()
    ending.join(DEADLINE.total_seconds())

    assert publisher.delivered_ids() == ["m1"]
    assert status(store, "m1") is OutboxStatus.SENT
    assert len(store.claim_pending(batch_size=9, lease=DEADLINE)) == 1


def test_shutdown_releases_a_claim_that_completes_after_its_timeout(
    make_eager: MakeEager,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    gate: threading.Event,
) -> None:
    eager = make_eager(shutdown_timeout=0.01)
    claims = threading.Event()

    def slow(name: str) -> None:
        if name == "claim":
            claims.set()
            gate.wait(DEADLINE.total_seconds())

    store.before = slow
    push(eager, a_message("m1", version=None))
    assert claims.wait(DEADLINE.total_seconds())
    ending = threading.Thread(target=eager.shutdown)
    ending.start()
    eventually(lambda: eager._queue.is_aborted)

    gate.set()
    ending.join(DEADLINE.total_seconds())

    assert publisher.delivered == []
    assert store.calls == [("claim", 1), ("release", 1)]
    assert len(store.claim_pending(batch_size=9, lease=DEADLINE)) == 1


def test_a_result_that_could_not_be_written_is_written_at_the_very_end(
    make_eager: MakeEager, store: WatchedStore
) -> None:
    eager = make_eager(shutdown_timeout=0.01)

    def away_until_the_end(name: str) -> None:
        if name == "mark_sent" and not eager._queue.is_aborted:
            raise OutboxStoreError("the connection was lost")

    store.before = away_until_the_end
    push(eager, a_message("m1"))
    eventually(lambda: "mark_sent" in store.names())

    assert eager.shutdown()

    assert status(store, "m1") is OutboxStatus.SENT


def test_shutdown_releases_the_rest_and_warns_if_a_publish_hangs(
    *,
    make_eager: MakeEager,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    gate: threading.Event,
    caplog: pytest.LogCaptureFixture,
    set_join_timeout: Callable[[float], None],
) -> None:
    set_join_timeout(0)
    publisher.longest_call = seconds(0.01)
    eager = make_eager(workers=1, shutdown_timeout=0.01)
    publisher.next(waits_for(gate))
    push(eager, a_message(of="1"), a_message(of="2"), a_message(of="3", version=None))
    eventually(lambda: publisher.tried)

    assert not eager.shutdown()

    eventually(lambda: eager._queue._capacity.held == 1)
    assert store.names().count("release") == 1
    assert len(store.claim_pending(batch_size=9, lease=DEADLINE)) == 2
    assert not eager.shutdown(), "nor does the second call wait for it"
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_shutdown_is_bounded_while_the_store_is_down(
    make_eager: MakeEager, store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    eager = make_eager(shutdown_timeout=0.05)
    store.before = failing("mark_sent", "release", times=10_000)
    push(eager, a_message())
    eventually(lambda: store.calls)

    assert eager.shutdown()


def test_a_second_shutdown_after_a_complete_one_does_nothing(
    eager: EagerOutboxPublisher, store: WatchedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    push(eager, a_message())
    assert eager.shutdown()
    eventually(lambda: not any(map(threading.Thread.is_alive, eager._threads)))
    calls = list(store.calls)
    waits: list[object] = []
    monkeypatch.setattr(EagerQueue, "wait_until_idle", lambda *_: waits.append("idle"))
    monkeypatch.setattr(JoinableThread, "join", lambda *_: waits.append("thread"))

    assert eager.shutdown()

    assert store.calls == calls
    assert waits == []


def test_a_second_shutdown_waits_for_what_the_first_could_not_finish(
    make_eager: MakeEager,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    set_join_timeout: Callable[[float], None],
) -> None:
    set_join_timeout(0)
    publisher.longest_call = seconds(0.01)
    eager = make_eager(shutdown_timeout=0.01)
    can_write = threading.Event()
    store.before = lambda name: name != "mark_sent" or can_write.wait(DEADLINE.total_seconds())
    push(eager, a_message("m1"))
    eventually(lambda: "mark_sent" in store.names())
    assert not eager.shutdown()
    set_join_timeout(DEADLINE.total_seconds())
    threading.Timer(0.1, can_write.set).start()

    assert eager.shutdown()

    assert status(store, "m1") is OutboxStatus.SENT


def test_a_publisher_that_was_never_used_has_no_threads_and_shuts_down(
    eager: EagerOutboxPublisher,
) -> None:
    assert eager._threads == []
    assert eager.shutdown()


def test_shutdown_from_one_of_its_own_threads_does_not_wait_for_itself(
    make_eager: MakeEager,
    store: WatchedStore,
    publisher: ScriptedPublisher,
    set_join_timeout: Callable[[float], None],
) -> None:
    set_join_timeout(0)
    eager = make_eager(shutdown_timeout=0.01)
    results: list[bool] = []

    def shuts_down(_: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        publisher.longest_call = seconds(0.01)
        results.append(eager.shutdown())
        return confirm()

    publisher.next(shuts_down)
    push(eager, a_message("m1"))

    eventually(lambda: status(store, "m1") is OutboxStatus.SENT)
    assert results == [False]


def test_wait_until_idle_returns_false_on_timeout(
    eager: EagerOutboxPublisher, publisher: ScriptedPublisher, gate: threading.Event
) -> None:
    publisher.next(waits_for(gate))
    push(eager, a_message())

    assert not eager.wait_until_idle(seconds(0.01))

    gate.set()
    assert is_idle(eager)


def test_workers_start_as_aggregates_need_them_and_end_when_idle(
    make_eager, publisher, gate, monkeypatch
):
    monkeypatch.setattr(f"{EagerQueue.__module__}.IDLE_SECONDS", 0.001)
    eager = make_eager(workers=2)
    # SimpleQueue can miss so short a timeout; see WakeUp.
    eager._queue._for_workers = Queue()
    worker_counts = []
    with publisher.always(waits_for(gate)):
        for number, aggregate in enumerate("aabc"):
            push(eager, a_message(f"m{number}", of=aggregate))
            worker_counts.append(len(eager._threads) - 1)
        _coordinator, *workers = eager._threads
        gate.set()
        eventually(lambda: not any(worker.is_alive() for worker in workers))

    push(eager, a_message("later"))

    assert is_idle(eager)
    assert worker_counts == [1, 1, 2, 2]
    assert len(publisher.delivered) == 5


def test_a_worker_stays_for_an_event_that_arrives_as_it_times_out(eager, publisher, monkeypatch):
    monkeypatch.setattr(f"{EagerQueue.__module__}.IDLE_SECONDS", 0.001)
    # SimpleQueue can miss so short a timeout; see WakeUp.
    eager._queue._for_workers = Queue()
    retire = EagerOutboxPublisher._retire_worker
    late = [a_message("late")]

    def commit_then_retire(self):
        if self is eager and late and is_idle(eager):
            push(eager, late.pop())
        return retire(self)

    monkeypatch.setattr(EagerOutboxPublisher, "_retire_worker", commit_then_retire)
    push(eager, a_message("first"))

    eventually(lambda: publisher.delivered_ids() == ["first", "late"])


def test_threads_that_could_not_be_started_are_started_with_the_next_event(
    make_eager: MakeEager, publisher: ScriptedPublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    eager = make_eager(workers=1)

    def refuse(self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        push(eager, a_message("m1"))
    assert publisher.tried == []

    push(eager, a_message("m2", of="2"))

    assert is_idle(eager)
    assert sorted(publisher.delivered_ids()) == ["m1", "m2"]


def test_a_grace_that_is_too_short_for_the_publisher_is_rejected(
    store: WatchedStore, publisher: ScriptedPublisher
) -> None:
    publisher.longest_call = seconds(29)

    with pytest.raises(ConfigurationError, match=r"outbox\.grace = 0:00:30"):
        EagerOutboxPublisher(store=store, publisher=publisher)


class GuardedStore(WatchedStore):
    """Raises ``problem`` when it is asked whether sending is allowed."""

    problem: Exception

    def check_may_send(self) -> None:
        raise self.problem


class BrokenMetrics(CountingMetrics):
    def published(self, *_: object) -> None:
        raise RuntimeError("no such label")

    def relay_failed(self) -> None:
        raise RuntimeError("no such label")


class TestWithAGuardedStore:
    @pytest.fixture
    def store(self) -> GuardedStore:
        return GuardedStore()

    def test_a_store_that_forbids_sending_is_obeyed_and_logged_once(self, eager, store, caplog):
        store.problem = ConfigurationError(["a connector has unconfirmed rows"])

        for name in ("first", "second"):
            push(eager, a_message(name, of=name))
            assert is_idle(eager)
            assert status(store, name) is OutboxStatus.PENDING

        assert caplog.text.count("a connector has unconfirmed rows") == 1

    def test_a_failed_check_does_not_prevent_the_send(self, eager, store):
        store.problem = OutboxStoreError("the connection was lost")

        push(eager, a_message("paid"))

        assert is_idle(eager)
        assert status(store, "paid") is OutboxStatus.SENT


class TestWithBrokenMetrics:
    @pytest.fixture
    def metrics(self) -> BrokenMetrics:
        return BrokenMetrics()

    def test_a_failed_write_is_still_retried(self, eager, store, caplog):
        store.before = failing("mark_sent")

        push(eager, a_message("paid"))

        eventually(lambda: status(store, "paid") is OutboxStatus.SENT)
        assert "failed to record metrics" in caplog.text

    def test_a_lane_that_its_send_has_marked_still_ends(self, eager, store, publisher, caplog):
        def mark_as_sent(message, confirm):
            claim = current_claims.get()[message.message_id]
            store.mark_sent([Delivered(claimed=claim.claimed, receipt="stored")])
            claim.is_marked = True
            return confirm()

        publisher.on("paid", mark_as_sent)

        push(eager, a_message("paid"))

        assert is_idle(eager)
        assert "failed to record metrics" in caplog.text


@pytest.mark.parametrize("is_marked", [True, False])
def test_a_send_with_a_lost_response_counts_only_if_it_has_marked_its_row(
    eager, store, publisher, metrics, is_marked
):
    def lose_response(message, _confirm):
        claim = current_claims.get()[message.message_id]
        claim.may_be_marked = True
        if is_marked:
            store.mark_sent([Delivered(claimed=claim.claimed, receipt="stored")])
        raise BrokerUnavailableError(message.message_id, "orders", "the connection was lost")

    publisher.on("paid", lose_response)

    push(eager, a_message("paid"))

    assert is_idle(eager)
    assert metrics.count("published") == int(is_marked)
    assert eager.health.is_unavailable is not is_marked
