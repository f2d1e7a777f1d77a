"""New events are claimed on insert if a worker of this process can start them."""

from types import SimpleNamespace

import pytest

from pragmatic_ddd.errors import OutboxStoreError
from tests.unit.application.durable.builders import Step, queues, received


def unclaimed(harness):
    return [queue.key for queue in harness.store.waiting]


def test_a_new_event_reaches_an_idle_worker_without_a_claim(harness, simulation):
    scheduler = harness.start()

    subscribed = scheduler.submit(received("a1"))
    simulation.run()

    assert list(subscribed) == [Step.event_type]
    assert harness.store.done == ["a1"]
    assert len(harness.store.times["claim"]) == 1  # that of the start


@pytest.mark.parametrize(
    ("labels", "left", "offered"), [("a1 b1", [], []), ("a1 b1 c1", ["c"], ["ship"])]
)
def test_events_beyond_the_idle_workers_are_offered_to_other_processes(
    harness, labels, left, offered
):
    woken = []
    scheduler = harness.start(harness.subscriber(concurrency=2))
    scheduler.wake_other_workers = woken.extend

    scheduler.submit(received(labels))

    assert unclaimed(harness) == left
    assert woken == offered


def test_a_second_caller_neither_waits_for_the_first_nor_claims(harness, simulation):
    scheduler = harness.start(harness.subscriber(concurrency=2))
    harness.store.hold("store_and_claim")
    simulation.start_thread("first caller", lambda: scheduler.submit(received("a1")))
    simulation.run()

    scheduler.submit(received("b1"))
    assert unclaimed(harness) == ["b"]
    simulation.run()

    assert harness.store.done == ["b1"]


def test_a_new_event_does_not_overtake_one_whose_claim_is_due(harness, simulation):
    scheduler = harness.start()
    harness.store.waiting += queues("a1")
    scheduler.wake(["ship"])

    scheduler.submit(received("b1"))
    simulation.run()

    assert harness.calls == ["a1", "b1"]


def test_nothing_is_claimed_on_insert_after_the_shutdown(harness):
    scheduler = harness.start()
    scheduler.shutdown()

    scheduler.submit(received("a1"))

    assert unclaimed(harness) == ["a"]


def test_the_caller_succeeds_although_no_worker_can_be_started(harness, simulation):
    scheduler = harness.start()
    simulation.can_start_threads = False

    scheduler.submit(received("a1"))
    simulation.can_start_threads = True
    simulation.run(2)

    assert harness.store.done == ["a1"]


def test_the_queues_that_a_copy_has_claimed_are_handled(harness, simulation):
    scheduler = harness.start()
    copied = SimpleNamespace(event_types=[Step.event_type], queues=queues("a1"), waiting=())

    assert scheduler.submit_copy(lambda _: copied) is copied
    simulation.run()

    assert harness.store.done == ["a1"]


def test_a_copy_that_fails_after_its_commit_leaves_no_event_waiting(harness, simulation):
    scheduler = harness.start()

    def copy(_requests):
        harness.store.waiting += queues("a1")
        raise OutboxStoreError("the connection was lost")

    with pytest.raises(OutboxStoreError):
        scheduler.submit_copy(copy)
    simulation.run()

    assert harness.store.done == ["a1"]
