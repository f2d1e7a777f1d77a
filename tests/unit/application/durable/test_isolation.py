"""An event that was running during a crash records its start, and then runs apart from others."""

import pytest

from pragmatic_ddd.errors import OutboxStoreError
from tests.unit.application.durable.builders import a_queue, progress, queues
from tests.unit.application.durable.harness import ScriptedLimiter

LAST_CALL = {"takeovers": 4, "crashes": 3}


@pytest.mark.parametrize(
    ("history", "started"),
    [({}, set()), ({"takeovers": 1}, {"a1"}), ({"takeovers": 2, "crashes": 1}, {"a1"})],
    ids=str,
)
def test_only_an_interrupted_event_records_its_start_before_the_call(harness, history, started):
    seen = []
    harness.actions["a1"] = lambda: seen.append(set(harness.store.started))

    harness.process(queues("a1", **history))

    assert seen == [started]
    assert harness.store.done == ["a1"]


def test_an_event_that_has_crashed_every_isolated_call_is_a_dead_letter(harness):
    queue = a_queue(takeovers=5, crashes=4)

    harness.process([queue])

    assert harness.calls == []
    assert progress([queue]) == [(0, "dead letter")]
    assert queue.result.crashes == 4


def test_a_call_that_raises_clears_the_suspicion(harness):
    queue = a_queue(takeovers=3, crashes=2)
    harness.actions["a1"] = ValueError()

    harness.process([queue])

    assert queue.result.crashes == 0


def test_a_queue_that_another_process_has_taken_does_not_continue(harness):
    queue = a_queue(takeovers=1)
    harness.store.lost.add("a1")

    harness.process([queue])

    assert harness.calls == []
    assert not queue.may_continue
    assert queue.result is None


def test_an_event_whose_start_cannot_be_recorded_waits(harness):
    claimed = queues("a1", takeovers=1)
    harness.store.errors["mark_started"] = OutboxStoreError("down")

    harness.process(claimed)

    assert harness.calls == []
    assert progress(claimed) == [(0, "wait 0.5 s")]


def test_a_start_without_a_call_is_not_left_to_look_like_a_crash(harness):
    claimed = queues("a1", takeovers=1)

    harness.process(claimed, limiter=ScriptedLimiter())

    assert harness.store.started == set()
    assert progress(claimed) == [(0, None)]


def test_a_start_that_cannot_be_unmarked_gets_a_result_instead(harness):
    claimed = queues("a1", takeovers=1)
    harness.store.errors["unmark_started"] = OutboxStoreError("down")

    harness.process(claimed, limiter=ScriptedLimiter())

    assert progress(claimed) == [(0, "wait 0.5 s")]


def test_a_suspect_waits_only_a_second_for_another_and_stays_a_suspect(harness, simulation):
    running, waiting = queues("a1 b1", takeovers=2, crashes=1)
    harness.hang("a1")
    harness.process_in_thread([running])

    harness.process([waiting])

    assert simulation.elapsed == 1
    assert harness.calls == ["a1"]
    assert progress([waiting]) == [(0, "wait 0.5 s")]
    assert waiting.result.crashes == 1


def test_a_suspect_runs_as_soon_as_the_other_has_ended(harness, simulation):
    running, waiting = queues("a1 b1", takeovers=2, crashes=1)
    harness.take("a1", 0.5)
    harness.process_in_thread([running])

    harness.process([waiting])

    assert simulation.elapsed == 0.5
    assert harness.store.done == ["a1", "b1"]


@pytest.mark.parametrize(
    ("history", "other_call_seconds", "starts_after"),
    [({"takeovers": 3, "crashes": 2}, 3, 0), (LAST_CALL, 3, 3), (LAST_CALL, 100, 10)],
)
def test_only_the_last_call_waits_up_to_ten_seconds_for_the_running_calls(
    harness, simulation, history, other_call_seconds, starts_after
):
    harness.take("a1", other_call_seconds)
    harness.process_in_thread(queues("a1"))

    harness.process(queues("b1", **history))

    assert harness.calls == ["a1", "b1"]
    assert simulation.elapsed == pytest.approx(starts_after, abs=0.1)


@pytest.mark.parametrize(("call_seconds", "exclusive_seconds"), [(5, 5), (100, 60)])
def test_no_other_call_starts_during_the_last_call_for_up_to_a_minute(
    harness, simulation, call_seconds, exclusive_seconds
):
    harness.take("a1", call_seconds)
    harness.store.waiting += queues("a1", **LAST_CALL)
    scheduler = harness.start(harness.subscriber(concurrency=2))
    harness.store.waiting += queues("b1")
    scheduler.wake(["ship"])

    simulation.wait(lambda: "b1" in harness.calls)

    assert simulation.elapsed == pytest.approx(exclusive_seconds, abs=0.3)
