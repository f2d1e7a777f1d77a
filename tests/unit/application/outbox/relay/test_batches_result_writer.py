"""ResultWriter: when results are written in the background, and what happens if that fails."""

import datetime as dt
import threading
from collections.abc import Iterator

import pytest

from pragmatic_ddd.application.background.threads import Task, start_task
from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.application.outbox.relay.batches import ResultWriter
from pragmatic_ddd.application.outbox.sending.results import BatchResults
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import ClaimedMessage, OutboxStatus, PublishPath
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd.testing.faults import ScriptedPublisher, fails
from pragmatic_ddd.testing.messages import A_MINUTE, delivered, failed
from pragmatic_ddd_local import CountingMetrics
from tests.support.outbox_builders import (
    DEADLINE,
    ConcurrentStore,
    Gate,
    a_message,
    ctrl_c_at_wait,
    eventually,
    failing,
    seconds,
    sent_by,
    status,
)


@pytest.fixture
def store() -> ConcurrentStore:
    return ConcurrentStore(SettableClock())


@pytest.fixture
def writer(store: ConcurrentStore) -> ResultWriter:
    return ResultWriter(store, CountingMetrics(), PublishPath.RELAY)


@pytest.fixture
def publisher() -> ScriptedPublisher:
    return ScriptedPublisher(longest_call=seconds(1))


@pytest.fixture
def relay(store: ConcurrentStore, publisher: ScriptedPublisher) -> Iterator[OutboxRelay]:
    config = OutboxRelayConfig(batch_size=2, poll_interval=dt.timedelta(minutes=5))
    relay = OutboxRelay(store=store, publisher=publisher, config=config)
    yield relay
    relay.shutdown()


def confirmed(claimed: list[ClaimedMessage]) -> BatchResults:
    outcome = BatchResults()
    outcome.sent += delivered(*claimed)
    return outcome


def claim(store: ConcurrentStore, batch_size: int) -> list[ClaimedMessage]:
    return store.claim_pending(batch_size=batch_size, lease=A_MINUTE)


def test_successors_can_be_claimed_while_confirmed_results_are_being_written(
    store: ConcurrentStore, writer: ResultWriter
) -> None:
    store.store([a_message("m1"), a_message("m2", version=2)])
    gate = store.before = Gate("mark_sent")
    first = claim(store, 1)

    writer.write_in_background(confirmed(first))

    assert gate.is_reached.wait(DEADLINE.total_seconds())
    (second,) = store.claim_pending(
        batch_size=1, lease=A_MINUTE, confirmed_token=writer.confirmed_token
    )
    gate.open()
    writer.finish()
    assert second.message.message_id == "m2"
    assert status(store, "m1") is OutboxStatus.SENT
    assert writer.confirmed_token is None


def test_a_batch_with_a_failure_is_written_before_anything_else(
    store: ConcurrentStore, writer: ResultWriter
) -> None:
    store.store([a_message("m1", of="a"), a_message("m2", of="b")])
    first, second = claim(store, 2)
    outcome = confirmed([first])
    outcome.failed += failed(second)

    writer.write_in_background(outcome)

    assert writer.confirmed_token is None
    assert status(store, "m1") is OutboxStatus.SENT
    assert status(store, "m2") is OutboxStatus.PENDING


def test_a_failed_background_write_is_repeated_before_the_next(
    store: ConcurrentStore, writer: ResultWriter
) -> None:
    store.store([a_message("m1", of="a"), a_message("m2", of="b")])
    first, second = claim(store, 1), claim(store, 1)
    store.before = failing("mark_sent")

    writer.write_in_background(confirmed(first))
    writer.write_in_background(confirmed(second))
    writer.finish()

    assert status(store, "m1") is OutboxStatus.SENT
    assert status(store, "m2") is OutboxStatus.SENT
    assert not writer.unwritten


def test_no_result_is_lost_while_the_store_is_down(
    store: ConcurrentStore, writer: ResultWriter
) -> None:
    store.store([a_message("m1", of="a"), a_message("m2", of="b")])
    first, second = claim(store, 1), claim(store, 1)
    store.before = failing("mark_sent", times=3)

    writer.write_in_background(confirmed(first))
    with pytest.raises(OutboxStoreError):
        writer.write_in_background(confirmed(second))
    with pytest.raises(OutboxStoreError):
        writer.finish()

    writer.finish()
    assert status(store, "m1") is OutboxStatus.SENT
    assert status(store, "m2") is OutboxStatus.SENT


def test_ctrl_c_during_a_failing_write_loses_neither_batch(
    store: ConcurrentStore, writer: ResultWriter
) -> None:
    store.store([a_message("m1", of="a"), a_message("m2", of="b")])
    first, second = claim(store, 1), claim(store, 1)
    gate, fails_once = Gate("mark_sent"), failing("mark_sent")

    def before(name: str) -> None:
        gate(name)
        fails_once(name)

    store.before = before
    writer.write_in_background(confirmed(first))
    assert gate.is_reached.wait(DEADLINE.total_seconds())
    with ctrl_c_at_wait():
        writer.write_in_background(confirmed(second))
    gate.open()

    writer.finish()
    assert status(store, "m1") is OutboxStatus.SENT
    assert status(store, "m2") is OutboxStatus.SENT


@pytest.mark.parametrize("has_begun", [True, False])
def test_ctrl_c_during_the_handover_writes_the_results_once(
    store: ConcurrentStore, writer: ResultWriter, *, has_begun: bool
) -> None:
    gate = store.before = Gate("mark_sent")
    late: list[Task] = []

    def interrupted(task: Task) -> None:
        if has_begun:
            start_task(task)
            assert gate.is_reached.wait(DEADLINE.total_seconds())
        late.append(task)
        raise KeyboardInterrupt

    store.store([a_message("m1")])
    writer.start = interrupted
    with pytest.raises(KeyboardInterrupt):
        writer.write_in_background(confirmed(claim(store, 1)))
    gate.open()
    writer.finish()
    if not has_begun:
        late[0].run()

    assert status(store, "m1") is OutboxStatus.SENT
    assert store.names().count("mark_sent") == 1


def test_results_are_written_synchronously_if_no_thread_can_start(
    store: ConcurrentStore, writer: ResultWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_thread(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    store.store([a_message("m1")])
    monkeypatch.setattr(threading.Thread, "start", no_thread)

    writer.write_in_background(confirmed(claim(store, 1)))

    assert status(store, "m1") is OutboxStatus.SENT
    assert writer.confirmed_token is None


def test_the_relay_continues_an_aggregate_while_its_results_are_being_written(
    store: ConcurrentStore, publisher: ScriptedPublisher, relay: OutboxRelay
) -> None:
    store.store([a_message(f"m{number}", version=number) for number in range(1, 7)])
    gate = store.before = Gate("mark_sent")

    relay.start()

    assert gate.is_reached.wait(DEADLINE.total_seconds())
    eventually(lambda: len(publisher.delivered) == 4)
    gate.open()
    eventually(lambda: len(publisher.delivered) == 6)
    assert relay.shutdown()
    assert sent_by(publisher) == [f"m{number}" for number in range(1, 7)]
    assert {status(store, f"m{number}") for number in range(1, 7)} == {OutboxStatus.SENT}


def test_the_relay_claims_no_successor_of_an_unwritten_failure(
    store: ConcurrentStore, publisher: ScriptedPublisher, relay: OutboxRelay
) -> None:
    store.store([a_message(f"m{number}", version=number) for number in range(1, 5)])
    publisher.on("m2", fails())
    store.before = failing("retry_later")

    relay.start()

    eventually(lambda: "retry_later" in store.names())
    eventually(lambda: store.names().count("retry_later") == 2)
    assert relay.shutdown()
    assert sent_by(publisher) == ["m1"]


def test_shutdown_waits_for_a_write_in_progress(store: ConcurrentStore, relay: OutboxRelay) -> None:
    store.store([a_message("m1")])
    gate = store.before = Gate("mark_sent")
    relay.start()
    assert gate.is_reached.wait(DEADLINE.total_seconds())
    relay.stop()

    assert not relay.shutdown(timeout=seconds(0.05))
    gate.open()

    assert relay.shutdown()
    assert status(store, "m1") is OutboxStatus.SENT


def test_an_exit_during_a_background_write_is_logged_and_loses_no_result(store, writer, caplog):
    def exit_once(_name: str) -> None:
        store.before = lambda _: None
        raise SystemExit

    store.store([a_message("paid")])
    results = confirmed(claim(store, 1))
    store.before = exit_once

    writer.write_in_background(results)
    writer.finish()

    assert status(store, "paid") is OutboxStatus.SENT
    assert "SystemExit" in caplog.text
