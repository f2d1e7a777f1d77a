"""Only an outage makes a process not ready, and only what a restart can fix makes it not live."""

import asyncio

import pytest

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.durable.health import DeliveryHealth
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import SubscriberBacklog
from tests.unit.application.durable.builders import queues, seconds
from tests.unit.application.durable.harness import ScriptedLimiter


def start(harness, labels="", **options):
    harness.store.waiting += queues(labels)
    subscriber = harness.subscriber(**options)
    return DeliveryHealth(
        scheduler=harness.start(subscriber),
        processor=harness.processor,
        subscribers=[subscriber],
        max_abandoned_handlers=1,
        slow_after=seconds(3),
    )


def state_of(health):
    state = health.check([])
    return "ready" if state.is_ready else "not ready" if state.is_live else "not live"


def test_it_is_ready_until_its_scheduler_stops(harness):
    health = start(harness)
    assert health.check([]) == ComponentHealth.ready("running")

    health.scheduler.shutdown()

    assert state_of(health) == "not live"


def test_an_outage_of_the_scheduler_is_not_ready(harness, simulation):
    harness.store.errors["claim"] = OutboxStoreError("down")
    health = start(harness)

    simulation.run(3)

    assert state_of(health) == "not ready"
    assert health.check([]).detail == "waiting for the database for 3 s"


def test_a_lack_of_threads_is_not_blamed_on_the_database(harness, simulation):
    health = start(harness)
    harness.store.waiting += queues("a1")
    simulation.can_start_threads = False
    health.scheduler.wake(["ship"])

    simulation.run(3)

    assert health.check([]) == ComponentHealth.not_ready(
        "failing for 3 s, most recently with RuntimeError; see the log"
    )


def test_an_outage_of_a_handler_is_not_ready(harness, simulation):
    health = start(harness)

    harness.processor.outages.record_refusal("handler")
    simulation.run(2)
    harness.processor.outages.record_refusal("handler")

    assert state_of(health) == "not ready"


def test_failing_events_and_a_pause_are_only_details(harness):
    harness.store.paused.add("ship")
    backlog = SubscriberBacklog(
        group="shop",
        name="ship",
        pending=9,
        retrying=2,
        failed=3,
        oldest_pending_age=seconds(60),
        paused=True,
    )

    state = start(harness).check([backlog])

    assert state == ComponentHealth.ready(
        "running; 1 paused subscriber(s); 2 event(s) being retried; 3 dead letter(s)"
    )


def test_a_wait_for_a_rate_limit_is_only_a_detail(harness):
    state = start(harness, "a1", limiter=ScriptedLimiter()).check([])

    assert state == ComponentHealth.ready("running; 1 subscriber(s) waiting for a rate limit")


@pytest.mark.parametrize(("running_for", "detail"), [(2.75, ""), (3, "; 1 slow handler(s)")])
def test_a_slow_handler_is_only_a_detail(harness, simulation, running_for, detail):
    harness.hang("a1")
    health = start(harness, "a1")

    simulation.run(running_for)

    assert health.check([]) == ComponentHealth.ready(f"running{detail}")


@pytest.mark.parametrize(("labels", "state"), [("a1", "ready"), ("a1 b1", "not live")])
def test_too_many_abandoned_handlers_are_not_live(harness, simulation, labels, state):
    harness.hang("a1")
    harness.hang("b1")
    health = start(harness, labels, timeout=seconds(0.5))

    simulation.run(1.5)

    assert state_of(health) == state
    assert "abandoned" in health.check([]).detail


@pytest.mark.parametrize(("blocked_for", "state"), [(1.5, "ready"), (2.5, "not live")])
def test_a_blocked_loop_is_not_live_beyond_the_timeout(harness, simulation, blocked_for, state):
    harness.block_loop("a1")
    health = start(harness, "a1", uses_loop=True, timeout=seconds(2))

    simulation.run(blocked_for)

    assert state_of(health) == state
    assert "blocked" in health.check([]).detail
    assert health.waiting_for_loop() == {"ship"}


@pytest.mark.parametrize(
    ("has_free_thread", "seconds_later", "state"),
    [(False, 60, "ready"), (False, 61, "not live"), (True, 61, "ready")],
)
def test_an_executor_that_stays_full_after_a_cancellation_is_not_live(
    harness, simulation, has_free_thread, seconds_later, state
):
    def cancel():
        probe = current_call.get().start_executor_probe()
        if has_free_thread:
            probe()
        raise asyncio.CancelledError

    harness.actions["a1"] = cancel
    health = start(harness, "a1")

    simulation.run(seconds_later)

    assert state_of(health) == state


@pytest.mark.parametrize("timeout", [None, seconds(0.5)], ids=["running", "abandoned"])
def test_a_call_is_unfinished_until_its_handler_returns(harness, simulation, timeout):
    gate = harness.hang("a1")
    health = start(harness, "a1", timeout=timeout)
    simulation.run(1)
    assert health.has_unfinished_calls

    gate.set()
    simulation.run()

    assert not health.has_unfinished_calls
