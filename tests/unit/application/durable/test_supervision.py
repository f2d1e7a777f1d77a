"""A call that times out, or whose event an operator skips, is ended."""

import asyncio
import threading

import pytest

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.durable.config import Retry
from pragmatic_ddd.errors import ClaimLostError
from tests.unit.application.durable.builders import a_queue, labels_of, progress, queues, seconds
from tests.unit.application.durable.harness import ScriptedLimiter

TIMEOUT = seconds(2)


def wait_for_cancellation(simulation):
    is_cancelled = threading.Event()
    current_call.get().add_task("task", is_cancelled.set)
    simulation.wait(is_cancelled.is_set)


def test_a_hung_handler_fails_at_its_timeout_and_uses_an_attempt(harness, simulation):
    queue = a_queue()
    harness.hang("a1")

    harness.process([queue], timeout=TIMEOUT)

    assert simulation.elapsed == 2
    assert progress([queue]) == [(0, "retry 1 s")]
    assert queue.result.error.startswith("HandlerTimeoutError")
    assert harness.metrics.count("handler_timed_out", subscriber="ship") == 1


@pytest.mark.parametrize(("error", "expected"), [(None, (1, None)), (KeyError(), (0, "retry 1 s"))])
def test_a_call_that_ends_in_time_keeps_its_result(harness, simulation, error, expected):
    claimed = queues("a1")
    gate = harness.hang("a1", then=error)
    harness.process_in_thread(claimed, timeout=TIMEOUT)

    simulation.run(1.75)
    gate.set()
    simulation.run()

    assert progress(claimed) == [expected]
    assert harness.metrics.count("handler_timed_out") == 0


def test_an_abandoned_handler_counts_until_it_returns_and_its_success_is_ignored(
    harness, simulation
):
    gate = harness.hang("a1")
    harness.process(queues("a1"), timeout=TIMEOUT)
    assert harness.processor.supervisor.abandoned_count == 1

    gate.set()
    simulation.run()

    assert harness.processor.supervisor.abandoned_count == 0
    assert harness.store.done == []
    assert harness.metrics.count("consumed") == 0


def test_a_timeout_takes_effect_once_a_thread_can_be_started(harness, simulation):
    claimed = queues("a1")
    harness.hang("a1")
    harness.process_in_thread(claimed, timeout=TIMEOUT)
    simulation.can_start_threads = False
    simulation.run(3)

    simulation.can_start_threads = True
    simulation.run(0.25)

    assert progress(claimed) == [(0, "retry 1 s")]


def test_a_task_is_cancelled_at_its_timeout_and_need_not_be_abandoned(harness, simulation):
    queue = a_queue()
    harness.hang_in_task("a1", when_cancelled=asyncio.CancelledError())

    harness.process([queue], timeout=TIMEOUT)

    assert simulation.elapsed == 2
    assert queue.result.error.startswith("HandlerTimeoutError")
    assert harness.processor.supervisor.abandoned_count == 0


def test_a_task_that_ignores_its_cancellation_gets_two_more_seconds(harness, simulation):
    harness.block_loop("a1")

    harness.process(queues("a1"), timeout=TIMEOUT)

    assert simulation.elapsed == 4
    assert harness.processor.supervisor.abandoned_count == 1


def test_a_task_that_returns_after_its_cancellation_has_still_timed_out(harness):
    claimed = queues("a1")
    harness.hang_in_task("a1")

    harness.process(claimed, timeout=TIMEOUT)

    assert progress(claimed) == [(0, "retry 1 s")]
    assert not claimed[0].keeps_claim


def test_the_default_timeout_is_not_retried_even_if_it_is_in_pause_on(harness):
    claimed = queues("a1 b1")
    harness.hang_in_task("a1")

    harness.process(
        claimed, timeout=TIMEOUT, has_default_timeout=True, retry=Retry(pause_on=[Exception])
    )

    assert harness.calls == ["a1 b1"]
    assert progress(claimed) == [(0, "dead letter"), (0, "dead letter")]


def test_a_batch_that_is_still_running_is_not_split(harness):
    claimed = queues("a1 b1")
    harness.hang("a1")

    harness.process(claimed, timeout=TIMEOUT)

    assert harness.calls == ["a1 b1"]
    assert progress(claimed) == [(0, "wait 0.5 s"), (0, "wait 0.5 s")]
    assert all(queue.keeps_claim for queue in claimed)


def test_an_abandoned_suspect_ends_its_turn(harness):
    harness.hang("a1")
    harness.process([a_queue(takeovers=2, crashes=1)], timeout=TIMEOUT)

    harness.process([a_queue("b1", takeovers=2, crashes=1)])

    assert harness.store.done == ["b1"]


@pytest.mark.parametrize("shuts_down", [False, True])
def test_an_abandoned_handler_frees_its_worker_and_keeps_its_lease(harness, simulation, shuts_down):
    harness.store.waiting += queues("a1 b1")
    gate = harness.hang("a1")
    scheduler = harness.start(harness.subscriber(timeout=TIMEOUT))
    simulation.run(3)
    assert harness.store.done == ["b1"]
    if shuts_down:
        scheduler.shutdown()

    simulation.run(60)
    assert harness.store.times["renew"][-1] > 50
    gate.set()
    simulation.run(0.25)

    releases = [(queue.key, queue.keeps_claim) for queue in harness.store.released]
    assert releases == [("a", True), ("b", False), ("a", False)]
    assert not scheduler.late_calls.exist


def test_the_wait_for_a_rate_limit_does_not_count_toward_the_timeout(harness, simulation):
    harness.take("a1", 1.5)

    harness.process(queues("a1"), timeout=TIMEOUT, limiter=ScriptedLimiter(5))

    assert simulation.elapsed == 6.5
    assert harness.store.done == ["a1"]


def test_no_later_half_is_as_large_as_one_that_has_timed_out(harness):
    harness.actions["a1"] = lambda: wait_for_cancellation(harness.simulation)

    harness.process(queues("a1 b1 c1 d1"), timeout=TIMEOUT)

    assert harness.calls == ["a1 b1 c1 d1", "a1 b1", "a1", "b1", "c1", "d1"]
    assert harness.store.done == ["b1", "c1", "d1"]


def test_the_batch_size_grows_again_after_a_fast_call(harness, simulation):
    subscriber = harness.subscriber(batch_size=2, timeout=TIMEOUT)
    (handler,) = subscriber.handlers.values()
    harness.hang("a1")
    harness.process(queues("a1 b1"), subscriber)
    assert handler.batch_limit.size == 1

    simulation.run(60)
    harness.process(queues("c1"), subscriber)

    assert handler.batch_limit.size == 2


def test_a_batch_that_times_out_during_its_commit_is_not_split(harness, simulation):
    claimed = queues("a1 b1")

    def commit_slowly():
        current_call.get().begin_commit()
        wait_for_cancellation(simulation)
        raise asyncio.CancelledError

    harness.actions["a1"] = commit_slowly
    harness.process(claimed, timeout=TIMEOUT, marks_deliveries=True)

    assert harness.calls == ["a1 b1"]
    assert progress(claimed) == [(0, "wait 0.5 s"), (0, "wait 0.5 s")]


@pytest.mark.parametrize("error", [asyncio.CancelledError(), None], ids=["raises", "returns"])
def test_a_skipped_task_is_cancelled_and_leaves_no_result(harness, simulation, error):
    skipped, other = queues("a1 b1")
    harness.hang_in_task("a1", when_cancelled=error)
    harness.hang_in_task("b1")
    harness.process_in_thread([skipped])
    harness.process_in_thread([other])

    skipped.is_revoked = True
    harness.processor.supervisor.end_revoked()
    simulation.run()

    supervisor = harness.processor.supervisor
    assert supervisor.queues_of(supervisor.calls()) == {other}
    assert progress([skipped]) == [(0, None)]
    assert labels_of(skipped.interrupted) == ["a1"]


def test_a_skipped_thread_loses_its_worker_and_its_session(harness, simulation, caplog):
    harness.store.waiting += queues("a1 b1")
    gate = harness.hang("a1")
    harness.start()
    (call,) = harness.processor.supervisor.calls()

    harness.store.skipped.add("a1")
    simulation.run(11)  # until the next renewal

    assert harness.store.done == ["b1"]
    assert [record.pragmatic_ddd_event_id for record in caplog.records] == ["a1"]
    with pytest.raises(ClaimLostError):
        call.begin_commit()
    gate.set()
    simulation.run()
    assert harness.store.done == ["b1"]
    assert [queue.key for queue in harness.store.released] == ["a", "b"]
