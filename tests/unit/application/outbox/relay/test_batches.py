"""Relay rounds that prefetch the next batches while one is being sent."""

import datetime as dt
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest

from pragmatic_ddd.application.background.backoff import Backoff
from pragmatic_ddd.application.background.threads import Task, start_task
from pragmatic_ddd.application.outbox import BrokerHealth, OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.application.outbox.relay.batches import BatchSteps, _Prefetch
from pragmatic_ddd.errors import BrokerUnavailableError, OutboxStoreError
from pragmatic_ddd.ports import ClaimedMessage, OutboxMessage, OutboxStatus, Receipt
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd.testing.faults import ScriptedPublisher, unavailable
from pragmatic_ddd.testing.messages import A_MINUTE
from tests.support.outbox_builders import (
    DEADLINE,
    ConcurrentStore,
    Gate,
    a_message,
    eventually,
    failing,
    run_round,
    seconds,
    sent_by,
    status,
)

_CONFIG = OutboxRelayConfig(
    batch_size=2, poll_interval=dt.timedelta(minutes=5), send_timeout=dt.timedelta(minutes=5)
)
_NAMES = ["m1", "m2", "m3", "m4"]
_SIX = [*_NAMES, "m5", "m6"]


@pytest.fixture
def clock() -> SettableClock:
    return SettableClock()


@pytest.fixture
def store(clock: SettableClock) -> ConcurrentStore:
    return ConcurrentStore(clock)


@pytest.fixture
def publisher() -> ScriptedPublisher:
    return ScriptedPublisher(longest_call=seconds(1))


@pytest.fixture
def relay(store: ConcurrentStore, publisher: ScriptedPublisher) -> Iterator[OutboxRelay]:
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG)
    yield relay
    relay.shutdown()


class Held:
    """A send that blocks until the test releases it."""

    def __init__(self) -> None:
        self.has_begun = threading.Event()
        self.may_end = threading.Event()

    def __call__(self, _: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        self.has_begun.set()
        assert self.may_end.wait(DEADLINE.total_seconds())
        return confirm()


class ClockOfEachThread(threading.local):
    """A separate clock for each thread."""

    now = 0.0

    def read(self) -> float:
        return self.now


def store_unique(store: ConcurrentStore, names: Sequence[str] = _NAMES) -> None:
    store.store([a_message(name, of=name) for name in names])


def store_expired(store: ConcurrentStore, clock: SettableClock, *names: str) -> None:
    """Store messages whose lease has expired."""
    store.store([a_message(name, of=name) for name in names])
    store.claim_pending(batch_size=len(names), lease=A_MINUTE)
    clock.advance(A_MINUTE)


def claims_of(store: ConcurrentStore) -> int:
    return store.names().count("claim_pending")


def prefetches_of(relay: OutboxRelay) -> Sequence[_Prefetch]:
    return list(relay._steps._prefetcher._claims)


def prefetch_in_order(relay: OutboxRelay) -> None:
    """Finish each prefetch before the next starts. Concurrent ones get their rows in any order."""

    def start_and_wait(task: Task) -> None:
        start_task(task)
        task.join()

    relay._steps._prefetcher.start = start_and_wait


def claimed_ahead(store: ConcurrentStore, held: Held, names: Sequence[str] = _NAMES) -> None:
    """Wait until all are claimed while the first batch is being sent."""
    assert held.has_begun.wait(DEADLINE.total_seconds())
    eventually(lambda: {status(store, name) for name in names} == {OutboxStatus.PROCESSING})


def test_the_next_batch_is_claimed_while_one_is_being_sent(
    store: ConcurrentStore, publisher: ScriptedPublisher, relay: OutboxRelay
) -> None:
    store_unique(store)
    held = Held()
    publisher.on("m1", held)

    relay.start()

    claimed_ahead(store, held)
    assert publisher.delivered == []
    held.may_end.set()
    eventually(lambda: status(store, "m4") is OutboxStatus.SENT)
    assert sent_by(publisher) == _NAMES


def test_a_hot_aggregate_is_not_prefetched(
    store: ConcurrentStore, publisher: ScriptedPublisher, relay: OutboxRelay
) -> None:
    store.store([a_message(name, version=place) for place, name in enumerate(_NAMES, 1)])
    held = Held()
    publisher.on("m2", held)

    relay.start()

    assert held.has_begun.wait(DEADLINE.total_seconds())
    assert claims_of(store) == 1
    held.may_end.set()
    eventually(lambda: status(store, "m4") is OutboxStatus.SENT)
    assert sent_by(publisher) == _NAMES


def test_an_outage_releases_prefetched_batches(
    store: ConcurrentStore, publisher: ScriptedPublisher, relay: OutboxRelay
) -> None:
    store_unique(store, _SIX)
    held = Held()

    def away(message: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        held(message, confirm)
        return unavailable()(message, confirm)

    publisher.on("m1", away)
    relay.health.monotonic = lambda: 0.0  # no probe is ever due

    relay.start()
    claimed_ahead(store, held, _SIX)
    held.may_end.set()

    eventually(lambda: store.unclaimed([2, 3, 4, 5, 6]) == {2, 3, 4, 5, 6})
    assert [message.message_id for message in publisher.tried] == ["m1"]


def test_an_outage_detected_by_the_eager_path_releases_prefetched_batches(
    store: ConcurrentStore, publisher: ScriptedPublisher
) -> None:
    store_unique(store)
    health = BrokerHealth(monotonic=lambda: 0.0)  # no probe is ever due
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG, health=health)
    held = Held()
    publisher.on("m2", held)
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(run_round, relay)
        claimed_ahead(store, held)
        held.may_end.set()
        assert done.result().sent == 2
    health.failed("of the eager path", BrokerUnavailableError("e", "topic", "refused"))

    assert run_round(relay).claimed == 0

    assert sent_by(publisher) == ["m1", "m2"]
    assert store.unclaimed([3, 4]) == {3, 4}


def test_a_stopping_relay_releases_prefetched_batches(
    store: ConcurrentStore, publisher: ScriptedPublisher, relay: OutboxRelay
) -> None:
    store_unique(store, _SIX)
    held = Held()
    publisher.on("m1", held)
    relay.start()
    claimed_ahead(store, held, _SIX)

    relay.stop()
    held.may_end.set()

    assert relay.shutdown()
    assert sent_by(publisher) == ["m1"]
    assert store.unclaimed([1, 2, 3, 4, 5, 6]) == {2, 3, 4, 5, 6}


def test_a_failed_prefetch_is_retried(
    store: ConcurrentStore,
    publisher: ScriptedPublisher,
    relay: OutboxRelay,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Backoff, "delay", lambda *_: seconds(0.01))
    store_unique(store)
    held = Held()
    publisher.on("m1", held)

    relay.start()
    assert held.has_begun.wait(DEADLINE.total_seconds())
    eventually(lambda: claims_of(store) >= 2)
    held.may_end.set()
    eventually(lambda: status(store, "m4") is OutboxStatus.SENT)
    store.before = failing("claim_pending", times=2)
    store.store([a_message(f"n{number}", of=f"n{number}") for number in range(4)])
    relay.wake()

    eventually(lambda: status(store, "n3") is OutboxStatus.SENT)
    assert sorted(sent_by(publisher)) == sorted([*_NAMES, "n0", "n1", "n2", "n3"])


def test_nothing_is_prefetched_after_a_slow_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    # A slow batch would start a backup thread, which claims too.
    monkeypatch.setattr(f"{BatchSteps.__module__}.SLOW_BATCH_SECONDS", 600)
    sent = []

    def now() -> float:
        """Advance only with the sends, however often other threads read the clock."""
        return 4.0 * len(sent)

    def send_slowly(message: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        sent.append(message)
        return confirm()

    store = ConcurrentStore(SettableClock(), monotonic=now)
    store.store([a_message(str(number), of=str(number)) for number in range(8)])
    publisher = ScriptedPublisher(longest_call=seconds(1))
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG, monotonic=now)
    held = Held()
    for number in range(6):
        publisher.on(str(number), send_slowly)
    publisher.on("6", held)

    relay.start()

    assert held.has_begun.wait(DEADLINE.total_seconds())
    assert claims_of(store) == 4, "one for each batch, and two of them ahead of the first"
    held.may_end.set()
    assert relay.shutdown()


@pytest.mark.parametrize(("send_takes", "claims"), [(1.9, 5), (2.1, 4)])
def test_only_one_batch_is_prefetched_if_sending_is_much_slower_than_claiming(
    send_takes: float, claims: int
) -> None:
    clock = ClockOfEachThread()

    def claims_for_a_second(name: str) -> None:
        clock.now += float(name == "claim_pending")

    def sends(_: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        clock.now += send_takes
        return confirm()

    store = ConcurrentStore(SettableClock(), monotonic=clock.read)
    store.store([a_message(str(number), of=str(number)) for number in range(12)])
    store.before = claims_for_a_second
    publisher = ScriptedPublisher(longest_call=seconds(1))
    for number in range(4):
        publisher.on(str(number), sends)
    held = Held()
    publisher.on("4", held)
    config = attrs.evolve(_CONFIG, lease=dt.timedelta(minutes=5))
    relay = OutboxRelay(store=store, publisher=publisher, config=config, monotonic=clock.read)
    prefetch_in_order(relay)

    with relay:
        assert held.has_begun.wait(DEADLINE.total_seconds())
        claims_while_held = claims_of(store)
        held.may_end.set()

    assert claims_while_held == claims


def test_an_expired_row_is_sent_only_after_all_results_are_written(
    store: ConcurrentStore, publisher: ScriptedPublisher, clock: SettableClock
) -> None:
    store_expired(store, clock, "suspect")
    clock.advance(-A_MINUTE)  # so that these were due before it, and nothing is behind it
    store.store([a_message(name, of=name) for name in ("m1", "m2")])
    clock.advance(A_MINUTE)
    gate = store.before = Gate("mark_sent")
    marked: list[OutboxStatus] = []
    was_sent = threading.Event()

    def note(_: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        marked.append(status(store, "m1"))
        was_sent.set()
        return confirm()

    publisher.on("suspect", note)
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(run_round, relay).result().sent == 2
        assert gate.is_reached.wait(DEADLINE.total_seconds())
        done = pool.submit(run_round, relay)
        assert not was_sent.wait(0.1), "a crash could lose the results of m1 and m2"
        gate.open()
        assert done.result().sent == 1

    assert marked == [OutboxStatus.SENT]


def test_an_expired_row_is_claimed_alone(
    store: ConcurrentStore, publisher: ScriptedPublisher, clock: SettableClock
) -> None:
    store_expired(store, clock, *_NAMES)
    held = Held()
    publisher.on("m2", held)
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG)
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(run_round, relay)
        assert held.has_begun.wait(DEADLINE.total_seconds())
        claims = claims_of(store)
        held.may_end.set()
        assert done.result().sent == 2

    assert claims == claims_of(store) == 2, "one for the expired row, and one more"


def test_no_other_row_is_held_while_an_expired_one_is_sent(
    store: ConcurrentStore, publisher: ScriptedPublisher, clock: SettableClock
) -> None:
    store_expired(store, clock, "suspect")
    clock.advance(-A_MINUTE)
    store_unique(store, ["m1", "m2"])  # due before it
    clock.advance(A_MINUTE + seconds(1))
    store_unique(store, ["m3", "m4"])
    beside: list[OutboxStatus] = []

    def note(_: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        beside.extend(status(store, name) for name in ("m3", "m4"))
        return confirm()

    publisher.on("suspect", note)
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG)
    prefetch_in_order(relay)
    for _ in range(3):
        run_round(relay)

    assert beside == [OutboxStatus.PENDING] * 2, "the other prefetched batch was released"
    assert sorted(sent_by(publisher)) == [*_NAMES, "suspect"]


def prefetch_depth(relay: OutboxRelay) -> int:
    return relay._steps._prefetcher._depth


def test_a_partial_batch_reduces_the_prefetch_depth(
    store: ConcurrentStore, publisher: ScriptedPublisher
) -> None:
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG)
    assert prefetch_depth(relay) == 2
    store_unique(store, ["m1"])

    run_round(relay)
    assert prefetch_depth(relay) == 1
    run_round(relay)
    assert prefetch_depth(relay) == 2, "the outbox is empty"


def test_an_expired_row_claimed_alone_does_not_change_the_prefetch_depth(
    store: ConcurrentStore, publisher: ScriptedPublisher, clock: SettableClock
) -> None:
    store_expired(store, clock, "suspect")
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG)

    assert run_round(relay).sent == 1
    assert prefetch_depth(relay) == 2


def test_a_failed_prefetch_releases_the_other_batches_and_keeps_the_depth(
    store: ConcurrentStore, publisher: ScriptedPublisher
) -> None:
    store_unique(store, _SIX)
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG)
    held = Held()
    publisher.on("m1", held)
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(run_round, relay)
        assert held.has_begun.wait(DEADLINE.total_seconds())
        eventually(
            lambda: (
                not any(
                    prefetch._task and prefetch._task.is_alive()
                    for prefetch in prefetches_of(relay)
                )
            )
        )
        held.may_end.set()
        assert done.result().sent == 2
    prefetches_of(relay)[0]._error = OutboxStoreError("away")

    with pytest.raises(OutboxStoreError, match="away"):
        run_round(relay)

    owned = {3, 4, 5, 6} - store.unclaimed([3, 4, 5, 6])
    assert len(owned) == 2, "of the claim that failed"
    assert prefetch_depth(relay) == 2


def test_a_prefetch_passes_the_token_of_the_batch_being_marked_sent(
    store: ConcurrentStore, publisher: ScriptedPublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_unique(store, _SIX)
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG)
    tokens: list[str | None] = []
    claim = relay._steps._claim_pending

    def noting(size: int, confirmed_token: str | None) -> list[ClaimedMessage]:
        tokens.append(confirmed_token)
        return claim(size, confirmed_token)

    monkeypatch.setattr(BatchSteps, "_claim_pending", lambda _, *given: noting(*given))
    relay._steps._prefetcher._depth = 1
    run_round(relay)
    first = relay._steps.writer.confirmed_token
    run_round(relay)
    run_round(relay)
    relay._steps.end()

    assert first is not None
    assert tokens[:3] == [None, None, first]


def test_an_outage_that_begins_while_a_batch_is_claimed_stops_it(
    store: ConcurrentStore, publisher: ScriptedPublisher
) -> None:
    store_unique(store)
    health = BrokerHealth(monotonic=lambda: 0.0)  # no probe is ever due
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG, health=health)

    def begins(name: str) -> None:
        if name == "claim_pending":
            health.failed("of the eager path", BrokerUnavailableError("e", "topic", "refused"))

    store.before = begins

    for done in (run_round(relay), relay.run_once()):
        assert (done.sent, done.failed) == (0, 0)
    assert publisher.tried == []
    assert store.unclaimed([1, 2, 3, 4]) == {1, 2, 3, 4}


@pytest.mark.parametrize("has_begun", [True, False])
def test_ctrl_c_while_a_prefetch_starts_releases_it_and_the_current_batch(
    store: ConcurrentStore, publisher: ScriptedPublisher, *, has_begun: bool
) -> None:
    store_unique(store)
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG)
    threads: list[threading.Thread] = []

    def interrupted(task: Task) -> None:
        threads.append(threading.Thread(target=task.run, name=task.name))
        if has_begun:
            threads[0].start()
            threads[0].join()
        raise KeyboardInterrupt

    relay._steps._prefetcher.start = interrupted

    with pytest.raises(KeyboardInterrupt):
        relay.run()
    if not has_begun:
        threads[0].start()
        threads[0].join()

    assert publisher.tried == []
    assert store.unclaimed([1, 2, 3, 4]) == {1, 2, 3, 4}


@attrs.define(eq=False)
class InPairs:
    """Requires two concurrent sends, and records the threads that made them."""

    longest_call: dt.timedelta = dt.timedelta(seconds=1)
    side_by_side: int = 2
    sent: list[str] = attrs.field(factory=list)
    threads: set[threading.Thread] = attrs.field(factory=set)
    _pair: threading.Barrier = attrs.field(factory=lambda: threading.Barrier(2))

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        self._pair.wait(DEADLINE.total_seconds())
        self.threads.add(threading.current_thread())
        self.sent.append(message.message_id)
        return Receipt(message.message_id)


def store_pairs(store: ConcurrentStore, count: int) -> None:
    names = [f"m{number}" for number in range(2 * count)]
    store.store([a_message(name, of=name) for name in names])


def test_threads_are_reused_between_batches_and_end_at_shutdown(
    store: ConcurrentStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A slow batch would start a backup thread, which needs more threads.
    monkeypatch.setattr(f"{BatchSteps.__module__}.SLOW_BATCH_SECONDS", 600)
    store_pairs(store, 30)
    publisher = InPairs()
    relay = OutboxRelay(store=store, publisher=publisher, config=_CONFIG)

    relay.start()
    eventually(lambda: len(publisher.sent) == 60)
    relay.shutdown()

    assert len(publisher.threads) <= 1 + 1 + 2 + 1, "its own; one sends, two claim, one writes"
    eventually(lambda: not any(thread.is_alive() for thread in publisher.threads))


def test_a_single_round_leaves_no_thread(store: ConcurrentStore) -> None:
    store_pairs(store, 1)
    publisher = InPairs()

    OutboxRelay(store=store, publisher=publisher, config=_CONFIG).run_once()

    (another,) = publisher.threads - {threading.current_thread()}
    eventually(lambda: not another.is_alive())
