"""Leases and fencing: which process may send a row and record its result."""

import datetime as dt
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher,
    OutboxRelay,
    OutboxRelayConfig,
)
from pragmatic_ddd.ports import OutboxMessage, OutboxStatus, PublishPath, Receipt
from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import OutboxEntry
from pragmatic_ddd.testing.faults import (
    ScriptedPublisher,
    Step,
    confirms,
    fails,
    takes,
    waits_for,
)
from pragmatic_ddd.testing.messages import a_message, delivered
from pragmatic_ddd_local import CountingMetrics
from tests.acceptance.kinds.virtual_time import VirtualTime
from tests.support.databases import OutboxDatabase
from tests.support.outbox_builders import DEADLINE, eventually, push, seconds

CONFIG = OutboxRelayConfig(lease=seconds(60), grace=seconds(60), batch_size=50)
A_SECOND = seconds(1)


def _relay(
    store: IOutboxStore,
    publisher: ScriptedPublisher,
    metrics: CountingMetrics,
    time: VirtualTime,
) -> OutboxRelay:
    return OutboxRelay(
        store=store,
        publisher=publisher,
        config=CONFIG,
        metrics=metrics,
        monotonic=time.monotonic,
    )


def _row(store: IOutboxStore, message_id: str) -> OutboxEntry:
    entry = store.find(message_id)
    assert entry is not None
    return entry


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    """Closed until the test opens it, and opened at teardown so that no thread keeps waiting."""
    gate = threading.Event()
    yield gate
    gate.set()


def test_a_relay_does_not_claim_a_row_that_the_eager_publisher_is_sending(
    virtual: VirtualTime, gate: threading.Event
) -> None:
    store, metrics = virtual.store(), CountingMetrics()
    publisher = ScriptedPublisher(longest_call=A_SECOND)
    publisher.next(waits_for(gate))
    eager = EagerOutboxPublisher(
        store=store, publisher=publisher, config=CONFIG, monotonic=virtual.monotonic
    )
    relay = _relay(store, publisher, metrics, virtual)
    with eager:
        push(eager, a_message("m1"))
        eventually(lambda: publisher.tried)
        virtual.pass_time(CONFIG.grace - seconds(20))

        assert [relay.run_once().claimed for _ in range(5)] == [0] * 5

        gate.set()
        assert eager.wait_until_idle(DEADLINE)
    assert _row(store, "m1").status is OutboxStatus.SENT
    assert [message.message_id for message in publisher.tried] == ["m1"]


def test_a_hung_eager_publisher_cannot_overwrite_the_result_of_a_relay(
    virtual: VirtualTime, gate: threading.Event
) -> None:
    store, metrics = virtual.store(), CountingMetrics()
    publisher = ScriptedPublisher(longest_call=A_SECOND)
    publisher.next(waits_for(gate))
    eager = EagerOutboxPublisher(
        store=store,
        publisher=publisher,
        config=CONFIG,
        metrics=metrics,
        monotonic=virtual.monotonic,
    )
    relay = _relay(store, publisher, metrics, virtual)
    with eager:
        push(eager, a_message("m1"))
        eventually(lambda: publisher.tried)
        virtual.pass_time(CONFIG.grace)

        assert relay.run_once().sent == 1
        settled = _row(store, "m1")

        gate.set()
        assert eager.wait_until_idle(DEADLINE)
    assert (settled.status, settled.attempts) == (OutboxStatus.SENT, 1)
    assert _row(store, "m1") == settled
    assert metrics.count("published") == metrics.count("published", path=PublishPath.RELAY) == 1
    assert metrics.count("lease_lost", path=PublishPath.EAGER) == 1


@pytest.mark.parametrize("late", ["confirms", "fails", "releases"])
def test_a_sender_that_resumes_after_its_lease_changes_nothing(
    virtual: VirtualTime, gate: threading.Event, late: str
) -> None:
    store, metrics = virtual.store(), CountingMetrics()
    slow, fast = (ScriptedPublisher(longest_call=A_SECOND) for _ in range(2))
    late_step: Step = fails("at last") if late == "fails" else confirms
    slow.on("m1", _after(gate, late_step))
    stored = [a_message("m1")] if late != "releases" else [a_message("m1"), a_message("m2")]
    store.store(stored)
    relay_a = _relay(store, slow, metrics, virtual)
    relay_b = _relay(store, fast, CountingMetrics(), virtual)
    with ThreadPoolExecutor(1) as pool:
        late_round = pool.submit(relay_a.run_once)
        eventually(lambda: slow.tried)
        virtual.pass_time(CONFIG.lease + A_SECOND)
        while relay_b.run_once().sent:
            pass
        before = [_row(store, message.message_id) for message in stored]

        gate.set()
        lost = late_round.result(DEADLINE.total_seconds()).lost

    assert [_row(store, message.message_id) for message in stored] == before
    assert {row.status for row in before} == {OutboxStatus.SENT}
    assert lost == len(stored) == metrics.count("lease_lost", path=PublishPath.RELAY)
    assert [message.message_id for message in slow.tried] == ["m1"]  # the lease of m2 had expired


def _after(gate: threading.Event, step: Step) -> Step:
    def waiting(message: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        assert gate.wait(30)
        return step(message, confirm)

    return waiting


def test_a_row_is_either_updated_by_its_late_owner_or_taken_over(database: OutboxDatabase) -> None:
    store = database.store()
    rows = 60
    store.store([a_message(of=str(number)) for number in range(rows)])
    late = store.claim_pending(batch_size=rows, lease=seconds(600))
    database.pass_time(seconds(601))
    begin = threading.Barrier(2)

    def settle() -> set[int]:
        begin.wait()
        return {row.id for row in late if store.mark_sent(delivered(row))}

    def take_over() -> set[int]:
        begin.wait()
        taken: set[int] = set()
        while batch := store.claim_pending(batch_size=rows, lease=seconds(600)):
            taken |= {row.id for row in batch}
        return taken

    with ThreadPoolExecutor(2) as pool:
        settling, taking = pool.submit(settle), pool.submit(take_over)
        settled, taken = settling.result(), taking.result()
    taken |= {row.id for row in store.claim_pending(batch_size=rows, lease=seconds(600))}

    assert not settled & taken
    assert store.backlog().processing == len(taken)
    while batch := store.claim_pending(batch_size=rows, lease=seconds(600)):
        taken |= {row.id for row in batch}
    assert settled | taken == {row.id for row in late}


def test_the_last_messages_of_a_slow_batch_are_not_sent_twice(
    virtual: VirtualTime,
) -> None:
    """50 sends of 20 s under a lease of 500 s, while another relay looks for work after each."""
    store = virtual.store()
    config = OutboxRelayConfig(
        lease=seconds(500), send_timeout=seconds(500), grace=seconds(500), batch_size=50
    )
    slow, other = (ScriptedPublisher(longest_call=seconds(100)) for _ in range(2))
    relays = [
        OutboxRelay(store=store, publisher=publisher, config=config, monotonic=virtual.monotonic)
        for publisher in (slow, other)
    ]
    stored = [a_message(of=str(number)) for number in range(50)]
    store.store(stored)

    def pass_time(duration: dt.timedelta) -> None:
        virtual.pass_time(duration)
        relays[1].run_once()

    with slow.always(takes(seconds(20), pass_time)):
        first = relays[0].run_once()
        while relays[0].run_once().claimed:
            pass

    assert 0 < first.sent < 50
    assert first.untried == 50 - first.sent
    sent = slow.delivered_ids() + other.delivered_ids()
    assert sorted(sent) == sorted(message.message_id for message in stored)
    assert store.backlog().pending == store.backlog().processing == 0
