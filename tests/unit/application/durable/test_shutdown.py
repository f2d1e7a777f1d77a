"""A shutdown waits for the running calls, starts no others, and releases every queue."""

import pytest

from pragmatic_ddd.application.durable.shutdown import Shutdown, State
from tests.unit.application.durable.builders import labels_of, progress, queues, received, seconds
from tests.unit.application.durable.harness import POLL_SECONDS, SHUTDOWN_SECONDS


def end_main_thread(harness):
    (hook,) = harness.exit_hooks
    hook()


def test_it_waits_for_the_running_call_and_releases_the_other_events(harness, simulation):
    harness.take("a1", 0.5)
    harness.store.waiting += queues("a1 a2")
    subscriber = harness.subscriber(concurrency=2)
    scheduler = harness.start(subscriber)

    scheduler.shutdown()

    assert simulation.elapsed == 0.5
    assert harness.calls == ["a1"]
    assert progress(harness.store.released) == [(1, None)]
    assert labels_of(harness.store.released[0].deliveries) == ["a1", "a2"]
    assert not scheduler.is_alive
    assert subscriber.workers.is_closed


def test_an_idle_scheduler_stops_at_once_and_can_be_shut_down_again(harness, simulation):
    scheduler = harness.start()

    scheduler.shutdown()
    scheduler.shutdown()

    assert not scheduler.is_alive
    assert simulation.elapsed == 0


def test_it_waits_no_longer_than_its_timeout(harness, simulation):
    harness.hang("a1")
    harness.store.waiting += queues("a1")
    scheduler = harness.start()

    scheduler.shutdown()

    assert simulation.elapsed == SHUTDOWN_SECONDS
    assert not scheduler.is_alive


def test_calls_that_outlast_it_share_no_commit_because_that_needs_a_thread(harness, simulation):
    gates = [harness.hang(label) for label in ("a1", "b1", "c1")]
    harness.store.waiting += queues("a1 b1 c1")
    harness.start(harness.subscriber(concurrency=3)).shutdown()
    harness.store.hold("complete")  # that of a1

    for gate in gates:
        gate.set()
    simulation.run()

    assert harness.store.commits == ["b1", "c1"]


def test_it_is_recorded_at_once_so_that_a_kill_is_not_a_crash(harness, simulation):
    harness.hang("a1")
    harness.store.waiting += queues("a1")
    scheduler = harness.start()

    scheduler.shutdown()

    assert harness.store.shut_down == ["a"]
    assert harness.store.times["abandon"] == [0]


def test_a_handler_that_shuts_down_does_not_wait_for_itself(harness, simulation):
    scheduler = harness.start()
    harness.actions["a1"] = scheduler.shutdown

    scheduler.submit(received("a1"))
    simulation.run()

    assert harness.store.done == ["a1"]
    assert not scheduler.is_alive


def test_it_ends_the_wait_for_a_backlog(harness):
    ends = []
    harness.take("a1", 1)
    harness.store.waiting += queues("a1 b1")
    scheduler = harness.start()
    assert scheduler.watch_backlog(["ship"], lambda: ends.append("ended"))

    scheduler.shutdown()

    assert ends == ["ended"]


def test_a_claim_that_commits_during_the_shutdown_is_released_without_a_call(harness, simulation):
    scheduler = harness.start()
    commit = harness.store.hold("store_and_claim")
    simulation.start_thread("caller", lambda: scheduler.submit(received("a1")))
    simulation.start_thread("signal", scheduler.shutdown)
    simulation.run(1)

    simulation.can_start_threads = False  # as in an interpreter that is exiting
    commit.set()
    simulation.run()

    assert harness.calls == []
    assert progress(harness.store.released) == [(0, None)]


def test_a_caller_that_hangs_in_the_database_does_not_hold_it_up(harness, simulation):
    scheduler = harness.start()
    harness.store.hold("store_and_claim")
    simulation.start_thread("caller", lambda: scheduler.submit(received("a1")))
    simulation.run()

    scheduler.shutdown()

    assert not scheduler.is_alive
    assert simulation.elapsed < 3


@pytest.mark.parametrize(("locked_seconds", "released"), [(1, [(1, None)]), (5, [])])
def test_it_retries_the_release_of_a_locked_queue_for_three_seconds(
    harness, simulation, locked_seconds, released
):
    harness.store.locked.add("a")
    harness.store.waiting += queues("a1")
    scheduler = harness.start()

    simulation.start_thread("signal", scheduler.shutdown)
    simulation.run(locked_seconds)
    harness.store.locked.clear()
    simulation.run(1)

    assert progress(harness.store.released) == released
    assert not scheduler.is_alive


def test_the_end_of_the_main_thread_waits_for_the_running_call(harness, simulation):
    harness.take("a1", 0.5)
    harness.store.waiting += queues("a1 a2")
    harness.start(harness.subscriber(concurrency=2))

    end_main_thread(harness)

    assert simulation.elapsed == pytest.approx(0.5, abs=0.05)
    assert harness.calls == harness.store.done == ["a1"]


def test_a_call_that_fails_after_the_wait_at_the_exit_uses_no_attempt(harness, simulation):
    gate = harness.hang("a1", then=RuntimeError("cannot schedule new futures after shutdown"))
    harness.store.waiting += queues("a1")
    harness.start()

    end_main_thread(harness)
    gate.set()
    simulation.run()

    assert progress(harness.store.released) == [(0, "wait 0.5 s")]


def test_a_process_that_outlives_its_main_thread_resumes(harness, simulation):
    harness.actions["a1"] = ValueError()
    scheduler = harness.start()
    end_main_thread(harness)
    harness.store.waiting += queues("a1")
    scheduler.wake(["ship"])

    simulation.run(1.5)
    assert harness.calls == []
    simulation.run(POLL_SECONDS)

    assert progress(harness.store.released) == [(0, "retry 1 s")]


def test_a_second_shutdown_does_not_extend_the_timeout(simulation):
    shutdown = Shutdown(seconds(4))
    shutdown.begin()
    simulation.run(3)

    shutdown.begin()
    assert not shutdown.is_overdue
    simulation.run(1)

    assert shutdown.is_overdue


def test_calls_that_have_had_their_time_at_the_exit_do_not_get_it_again(simulation):
    shutdown = Shutdown(seconds(1))
    shutdown.wait_before_exit(on_begin=lambda: None, is_busy=lambda: True)
    assert shutdown.state is State.EXITING

    shutdown.begin()

    assert shutdown.is_overdue


def test_a_signal_during_the_wait_at_the_exit_is_not_lost(simulation):
    shutdown = Shutdown(seconds(1))

    shutdown.wait_before_exit(on_begin=shutdown.begin, is_busy=lambda: False)
    simulation.run(60)

    assert shutdown.state is State.STOPPING
    assert not shutdown.may_resume()
