"""The programs of ``test_processes.py``."""

import atexit
import datetime as dt
import os
import signal
import threading

from pragmatic_ddd.application.outbox import (
    BrokerHealth,
    EagerOutboxPublisher,
    EagerPoolConfig,
    OutboxRelay,
    OutboxRelayConfig,
)
from pragmatic_ddd.testing.faults import ScriptedPublisher, waits_for
from pragmatic_ddd_local import CountingMetrics, InMemoryOutboxStore
from tests.support.forked import exit_codes, in_child
from tests.support.outbox_builders import a_message, eventually, push, seconds

TIMEOUT = float(os.environ["TIMEOUT"])


store = InMemoryOutboxStore()
publisher = ScriptedPublisher(longest_call=seconds(TIMEOUT))
metrics = CountingMetrics()
health = BrokerHealth()
pool = EagerPoolConfig(workers=2, shutdown_timeout=seconds(TIMEOUT))
eager = EagerOutboxPublisher(
    store=store, publisher=publisher, pool=pool, metrics=metrics, health=health
)
relay = OutboxRelay(store=store, publisher=publisher, health=health)
eager.wake_relay = relay.wake
gate = threading.Event()


def hold_every_lock():
    # What a forked child would find locked for ever.
    locks = [eager._queue._lock, eager._starting, health._lock, relay._running]
    held = threading.Event()

    def hold():
        for lock in locks:
            lock.acquire()
        held.set()
        gate.wait(60)
        for lock in locks:
            lock.release()

    threading.Thread(target=hold, daemon=True).start()
    held.wait(60)


def fork_with_every_lock_held():
    push(eager, a_message("of the parent"))
    assert eager.wait_until_idle(seconds(10))
    hold_every_lock()

    def work():
        push(eager, a_message("of the child", of="2"))
        assert eager.wait_until_idle(seconds(10))
        assert publisher.delivered_ids() == ["of the parent", "of the child"]
        relay.wake()
        relay.start()
        assert relay.shutdown(seconds(10))
        assert eager.shutdown()
        assert eager.reserve(1) is None

    print("children:", exit_codes([in_child(work)]))
    gate.set()
    push(eager, a_message("of the parent again", of="3"))
    assert eager.wait_until_idle(seconds(10))
    assert publisher.delivered_ids() == ["of the parent", "of the parent again"]


def fork_with_a_queued_message():
    publisher.on("of the parent", waits_for(gate))
    push(eager, a_message("of the parent"))
    eventually(lambda: publisher.tried)

    def work():
        assert eager.wait_until_idle(seconds(0))
        assert eager.reserve(10_000) is not None

    print("children:", exit_codes([in_child(work)]))
    gate.set()
    assert eager.shutdown()
    assert publisher.delivered_ids() == ["of the parent"]


def exit_with_queued_messages():
    atexit.register(lambda: print(len(publisher.delivered), store.backlog().pending))
    for number in range(200):
        push(eager, a_message(of=str(number)))


def exit_while_a_publish_hangs():
    atexit.register(
        lambda: print(
            [claim.attempts for claim in store.claim_pending(batch_size=100, lease=seconds(60))]
        )
    )
    atexit.register(eventually, lambda: metrics.count("left_to_relay") == 3)
    publisher.next(waits_for(gate, seconds(3600)), waits_for(gate, seconds(3600)))
    for number in range(5):
        push(eager, a_message(of=str(number)))
    eventually(lambda: len(publisher.tried) == 2)


def exit_while_a_relay_sends():
    atexit.register(
        lambda: print(
            len(publisher.tried),
            [claim.attempts for claim in store.claim_pending(batch_size=9, lease=seconds(60))],
        )
    )
    publisher.side_by_side = 2
    publisher.on("m0", waits_for(gate))
    publisher.on("m1", waits_for(gate))
    store.store([a_message(f"m{number}", of=str(number)) for number in range(5)])
    relay.start()
    eventually(lambda: len(publisher.tried) == 2)
    # Registered last, so called first: the sends in hand end only once it was told to stop.
    atexit.register(
        lambda: threading.Thread(
            target=lambda: (eventually(lambda: relay._stopping), gate.set()), daemon=True
        ).start()
    )


def signal_while_announcing():
    results = []

    def on_alarm(number, frame):
        results.append(eager.shutdown())

    signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, 0.05)
    number = 0
    while not results:
        push(eager, a_message(of=str(number)))
        number += 1
    push(eager, a_message(of="late"))
    assert eager.reserve(1) is None
    # False where it interrupted a call that held a lock of the store in memory.
    assert len(results) == 1
    eventually(lambda: not any(thread.is_alive() for thread in eager._threads))


def signal_while_waiting():
    publisher.next(waits_for(gate))
    push(eager, a_message())
    eventually(lambda: publisher.tried)
    results = []

    def on_alarm(number, frame):
        gate.set()
        results.append(eager.shutdown())

    signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, 0.05)
    assert eager.wait_until_idle(seconds(20))
    assert results == [True], results


def signal_a_relay(call):
    def on_alarm(number, frame):
        stop = relay.stop if call == "relay.stop()" else relay.shutdown
        stop()

    signal.signal(signal.SIGALRM, on_alarm)
    for _ in range(50):  # at whatever instruction it comes
        relay = OutboxRelay(
            store=store,
            publisher=publisher,
            config=OutboxRelayConfig(poll_interval=dt.timedelta(minutes=5)),
        )
        signal.setitimer(signal.ITIMER_REAL, 0.002)
        relay.run()
