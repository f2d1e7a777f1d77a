"""A slow send delays its own aggregate and no other."""

import contextvars
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from pragmatic_ddd.application.background.threads import Task
from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher,
    EagerPoolConfig,
    OutboxRelay,
    OutboxRelayConfig,
)
from pragmatic_ddd.application.outbox.sending import slow_sends
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd.testing.faults import ScriptedPublisher, fails, waits_for
from pragmatic_ddd_local import CountingMetrics
from tests.support.outbox_builders import (
    DEADLINE,
    FAR_AWAY,
    ConcurrentStore,
    a_message,
    eventually,
    failing,
    push,
    seconds,
    sent_by,
    simulated_ctrl_c,
    status,
)

_SHORT = seconds(0.05)


class Pipelined(ScriptedPublisher):
    def publish_many(self, messages):
        return [self.publish_stored(message) for message in messages]


@pytest.fixture
def store():
    return ConcurrentStore()


@pytest.fixture
def gate():
    gate = threading.Event()
    yield gate
    gate.set()


def blocking(gate, *names, kind=ScriptedPublisher, side_by_side=1):
    publisher = kind(side_by_side=side_by_side)
    for name in names:
        publisher.on(name, waits_for(gate, 2 * DEADLINE))
    return publisher


def relay_over(store, publisher, send_timeout=_SHORT, **settings):
    config = OutboxRelayConfig(send_timeout=send_timeout, poll_interval=_SHORT, **settings)
    return OutboxRelay(store=store, publisher=publisher, config=config, metrics=CountingMetrics())


def messages(*names):
    """The part before the dot is the aggregate."""
    return [a_message(name, of=name.partition(".")[0]) for name in names]


def wait_until_sent(store, *names):
    eventually(lambda: all(status(store, name) is OutboxStatus.SENT for name in names))


@pytest.mark.parametrize(
    ("side_by_side", "send_timeout", "batch_size"),
    [(4, seconds(3600), 200), (1, _SHORT, 200), (4, _SHORT, 10)],
    ids=["free threads", "one thread", "prefetched batches"],
)
def test_99_aggregates_continue_while_one_is_blocked(
    store, gate, side_by_side, send_timeout, batch_size
):
    publisher = blocking(gate, "0.1", side_by_side=side_by_side)
    with relay_over(store, publisher, send_timeout, batch_size=batch_size):
        for version in (1, 2):
            names = [f"{aggregate}.{version}" for aggregate in range(100)]
            store.store(messages(*names))
            wait_until_sent(store, *names[1:])
        gate.set()
        wait_until_sent(store, "0.1", "0.2")

    assert sent_by(publisher)[198:] == ["0.1", "0.2"]


@pytest.mark.parametrize("kind", [ScriptedPublisher, Pipelined])
def test_a_slow_send_is_logged_once_and_earlier_results_are_recorded(store, gate, kind, caplog):
    store.store(messages("a.1", "a.2", "b.1"))
    with relay_over(store, blocking(gate, "a.2", kind=kind)):
        wait_until_sent(store, "a.1", "b.1")
        store.store(messages("b.2"))
        wait_until_sent(store, "b.2")
        eventually(lambda: "message a.2" in caplog.text)
        gate.set()

    assert status(store, "a.2") is OutboxStatus.SENT
    assert store.find("a.2").attempts == 0
    assert caplog.text.count("a.2 (shop.order.paid) of shop.order a is still being sent") == 1


def test_run_once_records_finished_results_and_waits_for_the_rest(store, gate):
    store.store(messages("a.1", "b.1", "c.1"))
    relay = relay_over(store, blocking(gate, "a.1", side_by_side=2), batch_size=2)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(relay.run_once)
        wait_until_sent(store, "b.1")
        gate.set()

    assert (running.result().sent, running.result().lost) == (2, 0)
    assert relay.metrics.count("published") == 2
    assert status(store, "c.1") is OutboxStatus.PENDING


def test_a_send_that_outlasts_its_lease_is_not_repeated_by_the_same_relay(gate):
    clock = SettableClock()
    store, publisher = ConcurrentStore(clock), blocking(gate, "a.1")
    store.store(messages("a.1", "a.2"))
    with relay_over(store, publisher) as relay:
        eventually(lambda: publisher.tried)
        clock.advance(relay.config.lease)
        eventually(lambda: store.find("a.1").attempts == 1)
        gate.set()
        wait_until_sent(store, "a.1", "a.2")

    assert [message.message_id for message in publisher.tried] == ["a.1", "a.2"]
    assert relay.metrics.count("lease_lost") == 0


def test_a_send_that_hangs_for_several_leases_uses_one_attempt(gate):
    clock, claimed_at = SettableClock(), []

    class Store(ConcurrentStore):
        def claim_pending(self, **options: object):
            now = clock.now()
            claimed = super().claim_pending(**options)
            claimed_at.extend(now for _ in claimed)
            return claimed

    # A frozen deadline keeps the short lease from running out before the send starts.
    store, publisher = Store(clock, monotonic=lambda: FAR_AWAY), blocking(gate, "a.1")
    publisher.longest_call = _SHORT
    store.store(messages("a.1"))
    lease = publisher.longest_call + seconds(2.1)
    with relay_over(store, publisher, lease=lease):
        eventually(lambda: publisher.tried)
        for share in (1, 0.6, 0.6):
            clock.advance(lease * share)
            eventually(lambda: clock.now() in claimed_at)
        gate.set()
        wait_until_sent(store, "a.1")

    assert (store.find("a.1").attempts, len(publisher.tried)) == (1, 1)


def test_the_store_sees_the_context_variables_of_the_caller(gate):
    tenant, seen = contextvars.ContextVar("tenant"), set()

    class Store(ConcurrentStore):
        def mark_sent(self, delivered):
            seen.add(tenant.get(None))
            gate.set()
            return super().mark_sent(delivered)

    store = Store()
    store.store(messages("a.1", "a.2"))
    tenant.set("acme")
    relay_over(store, blocking(gate, "a.2")).run_once()

    assert seen == {"acme"}


def test_a_store_error_during_a_slow_send_loses_no_result(store, gate):
    store.store(messages("a.1", "b.1"))
    store.before = failing("mark_sent")
    with relay_over(store, blocking(gate, "a.1")) as relay:
        wait_until_sent(store, "b.1")
        gate.set()

    assert sent_by(relay.publisher) == ["b.1", "a.1"]
    assert relay.metrics.count("relay_failed") == 1


def test_extra_threads_see_the_context_variables_of_the_caller(store, gate):
    tenant, seen = contextvars.ContextVar("tenant"), []
    store.store(messages("a.1", "b.1"))
    relay = relay_over(store, blocking(gate, "a.1"))

    def handle(_, confirm):
        seen.append(tenant.get(None))
        relay.stop()
        gate.set()
        return confirm()

    relay.publisher.on("b.1", handle)
    tenant.set("acme")
    relay.run()

    assert seen == ["acme"]
    assert sorted(sent_by(relay.publisher)) == ["a.1", "b.1"]


def test_ctrl_c_waits_for_the_send_of_an_extra_thread_and_releases_the_rest(store, gate):
    store.store(messages("a.1", "b.1", "b.2"))
    relay = relay_over(store, blocking(gate, "a.1"))
    with simulated_ctrl_c() as user:

        def handle(_, confirm):
            gate.set()
            user.presses()
            user.sees_main_wait()
            return confirm()

        relay.publisher.on("b.1", handle)
        with pytest.raises(KeyboardInterrupt):
            relay.run()

    assert [status(store, name) for name in ("a.1", "b.1", "b.2")] == ["SENT", "SENT", "PENDING"]


def test_extra_threads_are_limited_and_stop_releases_the_rest(store, gate, caplog):
    most = 1 + slow_sends.MAX_EXTRA_THREADS
    names = [f"{aggregate}.1" for aggregate in range(most + 3)]
    store.store(messages(*names))
    with relay_over(store, blocking(gate, *names)) as relay:
        eventually(lambda: caplog.text.count("still being sent") >= most)
        eventually(lambda: len(relay.publisher.tried) >= most)
        time.sleep(0.2)  # time for a thread too many
        relay.stop()
        gate.set()

    assert len(relay.publisher.tried) == most
    assert (store.backlog().pending, store.backlog().processing) == (3, 0)


def test_order_holds_with_slow_and_failing_sends_and_two_relays(store, monkeypatch):
    monkeypatch.setattr(slow_sends, "SLOW_BATCH_SECONDS", 0.05)
    names = [f"{aggregate}.{version:02}" for version in range(30) for aggregate in range(10)]
    publisher, chance = ScriptedPublisher(side_by_side=2), random.Random(1)
    for name in chance.sample(names, 30):
        publisher.on(name, fails())
    for name in chance.sample(names, 20):
        publisher.on(name, lambda _, confirm: time.sleep(0.3) or confirm())
    store.store(messages(*names))
    settings = {"batch_size": 15, "backoff_base": _SHORT}

    with relay_over(store, publisher, **settings), relay_over(store, publisher, **settings):
        wait_until_sent(store, *names)

    assert sorted(sent_by(publisher), key=lambda name: name[0]) == sorted(names)


def test_the_eager_publisher_replaces_a_blocked_worker(store, gate, caplog):
    with EagerOutboxPublisher(
        store=store,
        publisher=blocking(gate, "a.2"),
        config=OutboxRelayConfig(send_timeout=_SHORT),
        pool=EagerPoolConfig(workers=1),
        metrics=CountingMetrics(),
    ) as eager:
        push(eager, *messages("a.1", "a.2"))
        push(eager, *messages("b.1"))
        wait_until_sent(store, "a.1", "b.1")
        eventually(lambda: "message a.2" in caplog.text)
        gate.set()
        assert eager.wait_until_idle(DEADLINE)
        eventually(lambda: sum(thread.is_alive() for thread in eager._threads) == 2)

    assert eager.metrics.count("published") == 3
    assert caplog.text.count("outbox eager: message a.2") == 1


def test_a_second_ctrl_c_ends_the_backup_without_waiting_for_its_sends(store, gate, monkeypatch):
    store.store(messages("a.1", "b.1"))
    relay = relay_over(store, blocking(gate, "b.1"))
    backups = []
    join = Task.join

    def confirm_after_the_backup_has_sent(_, confirm):
        eventually(lambda: len(relay.publisher.tried) == 2)
        return confirm()

    def interrupt_twice(task):
        if task.name == "outbox-relay-stand-in" and len(backups) < 2:
            backups.append(task)
            raise KeyboardInterrupt
        join(task)

    relay.publisher.on("a.1", confirm_after_the_backup_has_sent)
    monkeypatch.setattr(Task, "join", interrupt_twice)

    with pytest.raises(KeyboardInterrupt):
        relay.run()

    assert not backups[0].is_alive()
    assert [status(store, name) for name in ("a.1", "b.1")] == ["SENT", "PROCESSING"]


def test_the_relay_sends_the_rest_itself_if_no_extra_thread_can_start(store, gate, monkeypatch):
    begin = Task.begin

    def fail_to_start(_task):
        gate.set()
        raise RuntimeError("can't start new thread")

    def begin_unless_sender(task, start):
        return begin(task, fail_to_start if task.name == "outbox-relay-send" else start)

    monkeypatch.setattr(Task, "begin", begin_unless_sender)
    store.store(messages("a.1", "b.1"))

    with relay_over(store, blocking(gate, "a.1"), batch_size=1) as relay:
        wait_until_sent(store, "a.1", "b.1")

    assert sent_by(relay.publisher) == ["a.1", "b.1"]


def test_nothing_is_claimed_while_a_possible_poison_message_is_sent(gate, monkeypatch):
    clock = SettableClock()
    store = ConcurrentStore(clock)
    store.store(messages("a.1"))
    store.claim_pending(batch_size=1, lease=seconds(1))  # by a relay that then crashes
    clock.advance(seconds(2))
    ticks = []
    monkeypatch.setattr(slow_sends.BackupRelay, "_report_overdue", lambda _: ticks.append(None))

    with relay_over(store, blocking(gate, "a.1", side_by_side=2), seconds(3600)) as relay:
        eventually(lambda: ticks)
        store.store(messages("b.1"))
        relay.wake()
        ticks.clear()
        eventually(lambda: len(ticks) >= 3)
        status_meanwhile = status(store, "b.1")
        gate.set()

    assert status_meanwhile is OutboxStatus.PENDING
