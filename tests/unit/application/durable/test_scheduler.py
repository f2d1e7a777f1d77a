"""When the scheduler claims, renews and releases queues."""

import logging

import pytest

from pragmatic_ddd.errors import OutboxSchemaError, OutboxStoreError
from tests.unit.application.durable.builders import progress, queues, received, seconds
from tests.unit.application.durable.harness import POLL_SECONDS, ScriptedLimiter
from tests.unit.application.durable.scripted_store import LEASE_SECONDS


def test_the_events_of_an_aggregate_are_handled_in_order_and_each_claim_is_released(harness):
    harness.store.waiting += queues("a1 a2 b1")

    scheduler = harness.start()

    assert harness.store.done == ["a1", "b1", "a2"]
    assert progress(harness.store.released) == [(1, None)] * 3
    assert scheduler.is_idle()


def test_idle_subscribers_share_one_claim_for_each_poll(harness, simulation):
    harness.start(harness.subscriber("ship"), harness.subscriber("mail"))

    simulation.run(2.5 * POLL_SECONDS)

    assert harness.store.times["claim"] == [0, POLL_SECONDS, 2 * POLL_SECONDS]


@pytest.mark.parametrize(("woken", "calls"), [(["ship"], ["a1"]), (["elsewhere"], [])])
def test_a_wake_up_of_its_subscriber_does_not_wait_for_the_poll(harness, simulation, woken, calls):
    scheduler = harness.start()
    harness.store.waiting += queues("a1")

    scheduler.wake(woken)
    simulation.run()

    assert harness.calls == calls


def test_it_can_poll_sooner_after_a_claim_has_found_events(harness, simulation):
    scheduler = harness.start()
    scheduler.poll_sooner_after_events()
    harness.store.waiting += queues("a1")
    simulation.run(POLL_SECONDS)

    harness.store.waiting += queues("b1")
    simulation.run(0.1)

    assert harness.calls == ["a1", "b1"]


def test_no_more_calls_run_at_once_than_the_concurrency_allows(harness, simulation):
    gates = [harness.hang(label) for label in ("a1", "b1", "c1")]
    harness.store.waiting += queues("a1 b1 c1")
    scheduler = harness.start(harness.subscriber(concurrency=2))
    assert harness.calls == ["a1", "b1"]

    gates[0].set()
    simulation.run()

    assert [item.queue.key for item in scheduler.running()] == ["b", "c"]


def test_a_call_that_outlasts_the_lease_keeps_its_queue(harness, simulation):
    (queue,) = queues("a1")
    harness.hang("a1")
    harness.store.waiting.append(queue)
    scheduler = harness.start()

    simulation.run(35)

    assert queue.may_continue
    assert harness.store.times["renew"] == pytest.approx([10, 20, 30], abs=1)
    assert not scheduler.is_idle()


def test_a_stall_beyond_the_lease_is_reported(harness, simulation, caplog):
    harness.hang("a1")
    harness.store.waiting += queues("a1")
    harness.start()

    simulation.now += 40
    simulation.run(1)

    (message,) = caplog.messages
    assert "a1 of subscriber 'ship'" in message
    assert "durable.lease from 30 s" in message


@pytest.mark.parametrize("state", ["running", "waiting for its release"])
def test_its_own_expired_claim_is_not_taken_over(harness, simulation, state):
    if state == "running":
        harness.hang("a1")
    harness.store.locked.add("a")
    harness.store.waiting += queues("a1")
    scheduler = harness.start(harness.subscriber(concurrency=2))
    slow_claim = harness.store.hold("claim")
    scheduler.wake(["ship"])
    simulation.run(LEASE_SECONDS + 1)

    harness.store.locked.clear()
    slow_claim.set()
    simulation.run(1)

    assert harness.store.taken_over == []
    assert harness.calls == ["a1"]


@pytest.mark.parametrize(
    ("lost", "last_call"), [(set(), "d1"), ({"d1"}, "c1")], ids=["kept", "lost"]
)
def test_a_lease_that_is_lost_at_a_renewal_starts_no_further_call(
    harness, simulation, lost, last_call
):
    harness.hang("a1")  # its lease makes a renewal due after 10 s
    harness.store.waiting += queues("a1")
    scheduler = harness.start(harness.subscriber(concurrency=2))
    simulation.run(9.5)
    harness.take("b1", 0.1)  # fast, so d1 is claimed ahead
    harness.take("c1", 0.75)  # d1 waits for this worker until after the renewal
    harness.store.waiting += queues("b1 c1 d1")
    scheduler.wake(["ship"])
    simulation.run(0.25)
    assert harness.store.waiting == []

    harness.store.lost |= lost
    simulation.run(2)

    assert harness.calls[-1] == last_call


def test_a_locked_queue_is_released_later_and_keeps_the_scheduler_busy(harness, simulation):
    harness.store.locked.add("a")
    harness.store.waiting += queues("a1")
    scheduler = harness.start()
    simulation.run(2)
    assert scheduler.is_busy()
    assert len(harness.store.times["release"]) < 30

    harness.store.locked.clear()
    simulation.run(0.5)

    assert progress(harness.store.released) == [(1, None)]
    assert not scheduler.is_busy()


def test_it_is_not_idle_while_an_event_is_due_and_claims_that_at_once(harness, simulation):
    scheduler = harness.start()
    harness.store.waiting += queues("a1")

    assert not scheduler.is_idle()
    simulation.run()

    assert harness.calls == ["a1"]


def test_it_is_not_idle_if_an_event_is_claimed_right_after_the_store_has_found_no_work(harness):
    scheduler = harness.start()

    def has_work(_requests):
        scheduler.submit(received("a1"))
        return False

    harness.store.has_work = has_work

    assert not scheduler.is_idle()


def test_an_operators_pause_stops_the_events_that_are_already_claimed(harness, simulation):
    gate = harness.hang("a1")
    harness.store.waiting += queues("a1 a2")
    scheduler = harness.start(harness.subscriber(concurrency=2))

    harness.store.paused.add("ship")
    scheduler.wake(["ship"])
    simulation.run()
    gate.set()
    simulation.run()

    assert scheduler.paused == {"ship": True}
    assert harness.calls == ["a1"]


def test_an_unexpected_error_of_a_worker_delays_only_its_event(harness, simulation):
    harness.store.errors["mark_started"] = KeyError("a bug")
    harness.store.waiting += queues("a1", takeovers=1) + queues("b1")

    harness.start()

    assert progress(harness.store.released) == [(0, "wait 30 s"), (1, None)]
    assert harness.store.released[0].result.error == "KeyError: 'a bug'"


def test_a_worker_that_could_not_be_started_is_started_later(harness, simulation):
    scheduler = harness.start()
    harness.store.waiting += queues("a1")
    simulation.can_start_threads = False
    scheduler.wake(["ship"])
    simulation.run()

    simulation.can_start_threads = True
    simulation.run(0.5)

    assert harness.store.done == ["a1"]


def test_it_waits_for_an_outage_and_then_resumes(harness, simulation):
    harness.store.errors["claim"] = OutboxStoreError("down")
    harness.store.waiting += queues("a1")
    began_at = simulation.now
    scheduler = harness.start()
    simulation.run(5)
    assert scheduler.failing_since == began_at

    harness.store.errors.clear()
    simulation.run(2.5)

    assert scheduler.failing_since is None
    assert harness.store.done == ["a1"]


def test_a_failed_claim_is_repeated_at_half_the_size(harness, simulation):
    sizes = []
    claim = harness.store.claim

    def claim_at_most_two(requests):
        (request,) = requests
        sizes.append(request.limit)
        if request.limit > 2:
            raise OutboxStoreError("the statement has timed out")
        return claim(requests)

    harness.store.claim = claim_at_most_two
    harness.store.waiting += queues("a1 b1")
    harness.start(harness.subscriber(concurrency=8))

    simulation.wait(lambda: harness.store.done)

    assert sizes == [8, 4, 2]


def test_wake_ups_do_not_turn_an_outage_into_a_busy_loop(harness, simulation):
    harness.store.errors["claim"] = OutboxStoreError("down")
    scheduler = harness.start()

    for _ in range(16):
        scheduler.wake(["ship"])
        simulation.run(1 / 16)

    assert harness.store.times["claim"] == [0, 0.25, 0.5, 0.75, 1]


@pytest.mark.parametrize(
    ("error", "level", "has_traceback"),
    [
        (OutboxStoreError("down"), logging.WARNING, False),
        (OutboxSchemaError(["a table is missing"]), logging.ERROR, False),
        (SystemExit(1), logging.ERROR, True),
    ],
    ids=["outage", "schema", "unexpected"],
)
def test_a_lasting_failure_is_logged_once(harness, caplog, error, level, has_traceback):
    harness.store.errors["claim"] = error
    scheduler = harness.start()

    harness.simulation.run(5)

    assert [(record.levelno, bool(record.exc_info)) for record in caplog.records] == [
        (level, has_traceback)
    ]
    assert scheduler.is_alive


def test_a_store_that_ignores_a_request_counts_as_failing(harness):
    harness.store.claim = lambda _: []

    assert harness.start().failing_since is not None


def test_nothing_is_claimed_until_the_next_turn_of_a_rate_limit(harness, simulation):
    harness.store.waiting += queues("a1 b1")
    scheduler = harness.start(harness.subscriber(limiter=ScriptedLimiter(0)))
    claims = len(harness.store.times["claim"])

    scheduler.wake(["ship"])
    simulation.run(2 * POLL_SECONDS)

    assert harness.calls == ["a1"]
    assert len(harness.store.times["claim"]) == claims
    assert [queue.key for queue in harness.store.waiting] == ["b"]


@pytest.mark.parametrize(("max_wait", "is_idle"), [(60, True), (3600, False)])
def test_a_subscriber_that_waits_too_long_for_its_rate_limit_can_be_left_out(
    harness, max_wait, is_idle
):
    harness.store.waiting += queues("a1")
    scheduler = harness.start(harness.subscriber(limiter=ScriptedLimiter()))

    scheduler.stop_throttled(seconds(max_wait))

    assert scheduler.is_idle() is is_idle


def test_the_end_of_a_backlog_is_reported_once(harness, simulation):
    ends = []
    gate = harness.hang("a1")
    harness.store.waiting += queues("a1 b1")
    scheduler = harness.start()
    scheduler.on_backlog_end = lambda: ends.append("process")
    assert scheduler.has_backlog()
    assert scheduler.watch_backlog(["ship"], lambda: ends.append("watcher"))

    gate.set()
    simulation.run(POLL_SECONDS)

    assert ends == ["process", "watcher"]
    assert not scheduler.has_backlog()
    assert not scheduler.watch_backlog(["ship"], lambda: None)


def test_a_subscriber_whose_events_can_be_superseded_has_no_backlog_to_wait_behind(harness):
    harness.hang("a1")
    harness.store.waiting += queues("a1 b1")

    scheduler = harness.start(harness.subscriber(latest_only=True))

    assert not scheduler.has_backlog()
    assert not scheduler.watch_backlog(["ship"], lambda: None)
