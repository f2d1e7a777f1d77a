"""A blocked event loop fails no other call, gets no more events, and is reported."""

import logging

import attrs
import pytest

from pragmatic_ddd.application.durable.loop_watch import LoopWatch
from tests.unit.application.durable.builders import progress, queues, seconds
from tests.unit.application.durable.primitives import SimulatedWorkers


def start_on_loop(harness, labels, *, timeout=None):
    """Start a scheduler with an async subscriber, whose calls never end unless a test says so."""
    for label in labels.split():
        if label not in harness.actions:
            harness.hang_in_task(label)
    harness.store.waiting += queues(labels)
    return harness.start(harness.subscriber(concurrency=3, uses_loop=True, timeout=timeout))


def remaining_seconds(harness):
    calls = harness.processor.supervisor.calls()
    return {task: call.clock.remaining_seconds() for call in calls for task in call.tasks}


def test_a_loop_counts_as_blocked_after_a_second_and_until_it_responds(harness, simulation):
    harness.block_loop("a1")
    watch = start_on_loop(harness, "a1").loop_watch

    simulation.run(0.75)
    assert (watch.is_blocked, watch.blockage()) == (False, None)
    simulation.run(2.25)
    assert watch.is_blocked
    assert "by subscriber 'ship' for 3 s" in watch.blockage()
    harness.loop.resume()
    assert (watch.is_blocked, watch.blockage()) == (False, None)


def test_a_block_is_logged_once_with_its_subscriber(harness, simulation, caplog):
    harness.block_loop("a1")
    start_on_loop(harness, "a1")

    simulation.run(3)

    (record,) = caplog.records
    assert record.pragmatic_ddd_code == "blocked-event-loop"
    assert "'ship'" in record.getMessage()


def test_a_loop_without_claimed_events_is_left_alone(harness, simulation):
    watch = start_on_loop(harness, "").loop_watch

    harness.loop.blocking_task = "a task of the host"
    simulation.run(2)

    assert not watch.is_blocked


def test_only_the_timeout_of_the_blocking_call_advances(harness, simulation):
    harness.block_loop("a1")
    start_on_loop(harness, "a1 b1", timeout=seconds(10))

    simulation.run(2)

    # The first unanswered callback was sent after a tenth of a second.
    assert remaining_seconds(harness) == pytest.approx({"a1": 8, "b1": 9.9})


@pytest.mark.parametrize(
    ("has_default_timeout", "expected"), [(True, "dead letter"), (False, None)]
)
def test_only_the_dead_letter_of_the_default_timeout_does_not_wait_for_the_loop(
    harness, simulation, has_default_timeout, expected
):
    class BlockedWorkers(SimulatedWorkers):
        def start(self, name, work):
            pass

    subscriber = harness.subscriber(
        uses_loop=True, timeout=seconds(5), has_default_timeout=has_default_timeout
    )
    subscriber = attrs.evolve(subscriber, workers=BlockedWorkers(simulation))
    claimed = queues("a1")
    harness.block_loop("a1")

    harness.process_in_thread(claimed, subscriber=subscriber)
    simulation.run(8)

    assert progress(claimed) == [(0, expected)]


def test_the_timeouts_continue_when_the_loop_responds(harness, simulation):
    harness.block_loop("a1")
    start_on_loop(harness, "a1 b1", timeout=seconds(10))
    simulation.run(2)

    harness.loop.resume()
    simulation.run(1)

    assert remaining_seconds(harness) == pytest.approx({"b1": 8.9})


def test_the_timeout_of_a_call_continues_when_it_becomes_the_blocking_one(harness, simulation):
    start_on_loop(harness, "a1 b1", timeout=seconds(10))
    harness.loop.blocking_task = "a1"
    simulation.run(1.05)

    harness.loop.blocking_task = "b1"
    simulation.run(2)

    assert remaining_seconds(harness) == pytest.approx({"a1": 8.9, "b1": 7.95})


def test_a_call_in_a_thread_times_out_although_the_loop_is_blocked(harness, simulation):
    harness.block_loop("a1")
    start_on_loop(harness, "a1")
    harness.hang("b1")

    harness.process(queues("b1"), timeout=seconds(2))

    assert simulation.elapsed == 2


def test_only_subscribers_in_threads_get_events_until_the_loop_responds(harness, simulation):
    harness.block_loop("a1")
    harness.store.waiting += queues("a1")
    on_loop = harness.subscriber(concurrency=2, uses_loop=True)
    scheduler = harness.start(on_loop, harness.subscriber("mail"))
    simulation.run(2)

    harness.store.waiting += queues("b1") + queues("c1", subscriber="mail")
    scheduler.wake(["ship", "mail"])
    simulation.run()
    assert harness.calls == ["a1", "c1"]

    harness.loop.resume()
    simulation.run()
    assert harness.calls == ["a1", "c1", "b1"]


@pytest.mark.parametrize(
    ("blocking_task", "timeout", "blocked_seconds", "overdue"),
    [
        ("a1", seconds(2), 1.5, []),
        ("a1", seconds(2), 2.5, ["a1"]),
        ("a1", seconds(0.5), 0.75, []),
        ("a1", None, 2.5, []),
        ("a task of a handler", seconds(2), 1.5, []),
        ("a task of a handler", seconds(2), 2.5, ["a1", "b1"]),
        ("a task of a handler", None, 2.5, []),
    ],
    ids=str,
)
def test_a_call_is_overdue_once_it_may_have_blocked_the_loop_beyond_its_timeout(
    harness, blocking_task, timeout, blocked_seconds, overdue
):
    harness.block_loop("a1")
    watch = start_on_loop(harness, "a1 b1", timeout=timeout).loop_watch
    harness.loop.blocking_task = blocking_task

    harness.simulation.run(blocked_seconds)

    assert [task for call in watch.overdue_calls() for task in call.tasks] == overdue


def test_a_shutdown_is_not_recorded_for_the_overdue_call(harness, simulation):
    harness.block_loop("a1")
    scheduler = start_on_loop(harness, "a1 b1", timeout=seconds(2))
    simulation.run(2.5)

    simulation.start_thread("signal", scheduler.shutdown)
    simulation.run()

    assert harness.store.shut_down == ["b"]


def test_a_failing_check_is_logged_and_repeated_after_ten_seconds(harness, simulation, caplog):
    watch = LoopWatch(harness.processor.supervisor)
    watch.start(harness.loop, is_needed=lambda: 1 / 0, on_resume=lambda: None)

    simulation.run(15)

    assert [record.levelno for record in caplog.records] == [logging.ERROR] * 2
