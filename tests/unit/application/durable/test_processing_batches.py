"""A failed batch is split until the failing event is alone, unless no event is at fault."""

import logging

import pytest

from pragmatic_ddd.application.durable.config import RetryLater
from pragmatic_ddd.errors import InboxUnavailableError, OutboxStoreError
from tests.unit.application.durable.builders import progress, queues, seconds
from tests.unit.application.durable.harness import ScriptedLimiter


def fail_slowly(harness, label):
    def fail():
        harness.simulation.run(1)
        raise ValueError("invalid address")

    harness.actions[label] = fail


def test_only_the_failing_event_of_a_batch_uses_an_attempt(harness):
    claimed = queues("a1 b1 c1 d1")
    harness.actions["c1"] = ValueError()

    harness.process(claimed)

    assert harness.calls == ["a1 b1 c1 d1", "a1 b1", "c1 d1", "c1", "d1"]
    assert progress(claimed) == [(1, None), (1, None), (0, "retry 1 s"), (1, None)]


def test_the_later_events_of_an_aggregate_wait_behind_the_failing_one(harness):
    claimed = queues("a1 a2 a3 b1")
    harness.actions["a2"] = ValueError()

    harness.process(claimed)

    assert harness.store.done == ["a1", "b1"]
    assert progress(claimed) == [(1, "retry 1 s"), (1, None)]


def test_an_outage_fails_the_first_event_of_each_queue_without_a_split(harness):
    claimed = queues("a1 a2 b1")
    harness.actions["a2"] = InboxUnavailableError("down")

    harness.process(claimed)

    assert harness.calls == ["a1 a2 b1"]
    assert progress(claimed) == [(0, "wait 0.5 s"), (0, "wait 0.5 s")]
    assert harness.metrics.count("consume_failed") == 2


@pytest.mark.parametrize(
    ("error", "level"),
    [
        (ValueError(), logging.WARNING),
        (KeyError(), logging.DEBUG),
        (RetryLater(seconds(5)), logging.DEBUG),
    ],
    ids=["error", "conflict", "postponement"],
)
def test_only_an_unexpected_split_is_a_warning(harness, caplog, error, level):
    caplog.set_level(logging.DEBUG, "pragmatic_ddd.application.durable")
    harness.actions["b1"] = error

    harness.process(queues("a1 b1"), conflicts=(KeyError,))

    assert caplog.records[0].levelno == level


def test_a_half_with_an_event_that_was_skipped_meanwhile_is_not_called(harness):
    fail_slowly(harness, "b1")
    harness.store.skipped.add("a1")

    harness.process(queues("a1 b1"))

    assert harness.calls == ["a1 b1", "b1"]


def test_a_split_stops_quietly_if_it_cannot_check_for_skipped_events(harness, caplog):
    claimed = queues("a1 b1")
    fail_slowly(harness, "b1")
    harness.store.errors["is_any_skipped"] = OutboxStoreError("down")

    harness.process(claimed)

    assert progress(claimed) == [(0, None), (0, None)]
    assert len(caplog.records) == 1  # that of the split


def test_no_half_starts_once_the_shutdown_has_stopped_waiting(harness):
    harness.actions["a1"] = RetryLater(seconds(5))
    harness.processor.wait_ended.set()

    harness.process(queues("a1 b1"))

    assert harness.calls == ["a1 b1"]


def test_a_split_that_a_rate_limit_interrupts_continues_with_the_next_claim(harness, simulation):
    limiter = ScriptedLimiter(0)
    subscriber = harness.subscriber(batch_size=4, limiter=limiter)
    harness.actions["d1"] = ValueError()
    assert harness.process(queues("a1 b1 c1 d1"), subscriber)

    simulation.run(3600)
    limiter.turns += [3600, 3600]
    harness.process(queues("a1 b1 c1 d1"), subscriber)
    harness.process(queues("e1 f1 g1"), subscriber)

    assert harness.calls == ["a1 b1 c1 d1", "a1 b1", "e1 f1 g1"]
