"""How a worker waits for a turn of its subscriber's rate limit."""

from types import SimpleNamespace

import pytest

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.durable.rate_limits import Permit
from pragmatic_ddd.application.durable.throttle import Throttle
from pragmatic_ddd.errors import OutboxStoreError
from tests.unit.application.durable.builders import a_queue, progress, queues
from tests.unit.application.durable.harness import ScriptedLimiter
from tests.unit.application.durable.primitives import SimulatedWorkers


def a_throttle(simulation, limiter, on_wait=lambda _: None):
    return Throttle(limiter, SimulatedWorkers(simulation), on_wait)


def after_expired_permits(simulation, count):
    now = simulation.now
    expired = Permit(starts_at=now - 2, expires_at=now - 1, is_granted=True)
    upcoming = Permit(starts_at=now + 0.5, expires_at=now + 1, is_granted=True)
    return SimpleNamespace(reserve=iter([*[expired] * count, upcoming]).__next__)


def test_a_worker_waits_for_its_turn_and_replaces_one_that_has_expired(simulation):
    assert a_throttle(simulation, after_expired_permits(simulation, 2)).wait_for_turn()
    assert simulation.elapsed == 0.5


def test_a_worker_releases_its_claim_after_three_expired_turns(simulation):
    assert not a_throttle(simulation, after_expired_permits(simulation, 3)).wait_for_turn()


def test_one_rejection_applies_to_all_workers_until_the_next_turn(simulation):
    limiter = ScriptedLimiter()
    throttle = a_throttle(simulation, limiter)
    assert not throttle.wait_for_turn()
    limiter.turns.append(3600)

    assert not throttle.wait_for_turn()
    simulation.run(3600)
    assert throttle.wait_for_turn()


def test_overlapping_waits_count_once(simulation):
    waits = []
    throttle = a_throttle(simulation, ScriptedLimiter(0, 2, 3), waits.append)

    for _ in range(3):
        simulation.start_thread("worker", throttle.wait_for_turn)
    simulation.run()

    assert waits == [2, 1]
    assert throttle.waited_seconds == 3


def test_a_closed_throttle_grants_no_turn(simulation):
    throttle = a_throttle(simulation, ScriptedLimiter(0))

    throttle.close()

    assert throttle.is_closed
    assert not throttle.wait_for_turn()


def test_an_event_without_a_turn_stays_as_it_was(harness):
    queue = a_queue()

    must_stop = harness.process([queue], limiter=ScriptedLimiter())

    assert must_stop
    assert harness.calls == []
    assert (queue.finished, queue.result, list(queue.interrupted)) == (0, None, [])
    assert harness.metrics.count("subscriber_throttled", subscriber="ship") == 1


def test_an_event_whose_condition_is_false_needs_no_turn(harness):
    harness.process(queues("a1"), limiter=ScriptedLimiter(), condition=lambda _: False)

    assert harness.store.done == ["a1"]


def test_no_call_starts_if_the_lease_expires_before_the_turn(harness, simulation):
    queue = a_queue()
    queue.deadline = simulation.now + 1

    assert harness.process([queue], limiter=ScriptedLimiter(2))
    assert harness.calls == []


def test_a_rate_limit_that_cannot_be_checked_uses_no_attempt(harness):
    def reserve():
        raise OutboxStoreError("down")

    claimed = queues("a1")
    harness.process(claimed, limiter=SimpleNamespace(reserve=reserve))

    assert progress(claimed) == [(0, "wait 0.5 s")]


@pytest.mark.parametrize(
    ("wait_seconds", "lost_turns", "expected"),
    [(0.05, 0, (1, None)), (0.5, 2, (0, "wait 0.01 s")), (0.5, 3, (1, None))],
)
def test_a_busy_pool_costs_an_event_at_most_three_turns(
    harness, simulation, wait_seconds, lost_turns, expected
):
    def connect_and_enter():
        call = current_call.get()
        with call.paused():
            simulation.run(wait_seconds)
        call.enter_handler()

    claimed = queues("a1", failures=lost_turns)
    harness.actions["a1"] = connect_and_enter
    harness.process(claimed, limiter=ScriptedLimiter(0))

    assert progress(claimed) == [expected]
