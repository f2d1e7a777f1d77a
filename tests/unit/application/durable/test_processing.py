"""What the end of a call means for its deliveries."""

import asyncio
import concurrent.futures
import logging

import pytest

from pragmatic_ddd.application.durable.config import Retry, RetryLater
from pragmatic_ddd.application.message_context import AttemptState, current_attempt
from pragmatic_ddd.errors import (
    ClaimLostError,
    InboxUnavailableError,
    OutboxStoreError,
)
from tests.unit.application.durable.builders import a_queue, labels_of, progress, queues, seconds


class Busy(RetryLater):
    pass


def caused_by(cause, error):
    error.__cause__ = cause
    return error


def test_a_batch_that_succeeds_is_marked_as_done_in_one_commit(harness):
    claimed = queues("a1 b1 a2")

    must_stop = harness.process(claimed)

    assert not must_stop
    assert harness.calls == harness.store.commits == ["a1 b1 a2"]
    assert progress(claimed) == [(2, None), (1, None)]
    assert harness.metrics.count("consumed", subscriber="ship") == 3


def test_a_handler_that_marks_its_deliveries_needs_no_other_commit(harness):
    claimed = queues("a1 a2")

    harness.process(claimed, marks_deliveries=True)

    assert progress(claimed) == [(2, None)]
    assert harness.store.commits == []


@pytest.mark.parametrize(("wanted", "calls"), [({"b1"}, ["b1"]), (set(), [])])
def test_an_event_whose_condition_is_false_is_done_without_a_call(harness, wanted, calls):
    harness.process(queues("a1 b1"), condition=lambda event: event.event_id in wanted)

    assert harness.calls == calls
    assert harness.store.done == ["a1", "b1"]
    assert harness.metrics.count("consumed") == len(wanted)


@pytest.mark.parametrize(
    ("error", "result", "is_interrupted"),
    [
        (ValueError("invalid address"), "retry 1 s", False),
        (KeyError("sku"), "dead letter", False),
        (SystemExit(1), "retry 1 s", False),
        (RetryLater(seconds(5)), "wait 5 s", False),
        (asyncio.CancelledError(), "retry 1 s", True),
        (InboxUnavailableError("down"), "wait 0.5 s", True),
        (ClaimLostError("taken over"), "wait 0.5 s", True),
    ],
    ids=repr,
)
def test_an_error_decides_the_result_and_whether_the_call_was_interrupted(
    harness, error, result, is_interrupted
):
    queue = a_queue()
    harness.actions["a1"] = error

    harness.process([queue], retry=Retry(give_up_on=[KeyError]))

    assert progress([queue]) == [(0, result)]
    assert labels_of(queue.interrupted) == (["a1"] if is_interrupted else [])
    assert harness.store.done == []


def test_an_error_after_the_shutdowns_wait_uses_no_attempt(harness):
    queue = a_queue()
    harness.actions["a1"] = RuntimeError("the client is closed")
    harness.processor.wait_ended.set()

    harness.process([queue], retry=Retry(attempts=1))

    assert progress([queue]) == [(0, "wait 0.5 s")]


@pytest.mark.parametrize(
    ("error", "beginning"),
    [
        (ValueError("invalid address"), "ValueError: invalid address"),
        (RetryLater(seconds(5)), "RetryLater: the handler"),
        (Busy(seconds(5)), "RetryLater: Busy: "),
        (RetryLater(seconds(5), counted=True), "RetryLater(counted=True): the handler"),
    ],
)
def test_only_a_postponement_is_stored_with_the_prefix_retry_later(harness, error, beginning):
    queue = a_queue()
    harness.actions["a1"] = error

    harness.process([queue])

    assert queue.result.error.startswith(beginning)


def test_a_counted_postponement_is_stored_with_its_cause(harness):
    queue = a_queue()
    harness.actions["a1"] = caused_by(OSError("HTTP 429"), RetryLater(seconds(5), counted=True))

    harness.process([queue])

    assert queue.result.error.endswith("after OSError: HTTP 429")


def test_a_failure_is_stored_with_its_time_and_the_handlers_frames(harness, simulation):
    queue = a_queue()

    def print_label():
        simulation.run(3)
        raise ValueError("invalid address")

    harness.actions["a1"] = print_label
    harness.process([queue])

    assert queue.result.failed_at == simulation.now
    assert "in print_label" in queue.result.traceback
    assert "handler_caller.py" not in queue.result.traceback


@pytest.mark.parametrize(
    ("error", "is_cancelled"),
    [
        (ValueError(), False),
        (asyncio.CancelledError(), True),
        (concurrent.futures.CancelledError(), True),
        (caused_by(asyncio.CancelledError(), TimeoutError()), False),
    ],
    ids=["error", "cancelled task", "cancelled future", "asyncio timeout"],
)
def test_a_result_shows_a_cancellation(harness, error, is_cancelled):
    queue = a_queue()
    harness.actions["a1"] = error

    harness.process([queue])

    assert queue.result.is_cancelled is is_cancelled


@pytest.mark.parametrize(
    ("saga_key", "stored_key", "stored_error"),
    [
        (lambda event: event.aggregate_id, "a", "ValueError: no stock; while handling a0"),
        (lambda event: event.missing, None, "ValueError: no stock"),
        (None, None, "ValueError: no stock"),
    ],
    ids=["saga", "failing key", "subscriber"],
)
def test_a_sagas_failure_names_its_instance_and_keeps_its_notes(
    harness, saga_key, stored_key, stored_error
):
    queue = a_queue()
    harness.actions["a1"] = ValueError("no stock")
    harness.actions["a1"].add_note("while handling a0")

    harness.process([queue], saga_key=saga_key)

    assert (queue.result.saga_key, queue.result.error) == (stored_key, stored_error)


@pytest.mark.parametrize(
    ("error", "retries", "dead_letters"),
    [(ValueError(), 1, 0), (KeyError(), 0, 1), (RetryLater(seconds(5)), 0, 0)],
)
def test_each_failure_except_a_postponement_is_counted(harness, error, retries, dead_letters):
    harness.actions["a1"] = error

    harness.process(queues("a1"), retry=Retry(give_up_on=[KeyError]))

    assert harness.metrics.count("consume_failed", final=False) == retries
    assert harness.metrics.count("consume_failed", final=True) == dead_letters


@pytest.mark.parametrize("keeps_tracebacks", [False, True])
def test_an_error_keeps_its_frames_only_until_it_is_reported(harness, keeps_tracebacks):
    had_frames = []
    harness.use_processor(
        on_failure=lambda _, error: had_frames.append(error.__traceback__ is not None),
        keeps_tracebacks=keeps_tracebacks,
    )
    harness.actions["a1"] = InboxUnavailableError("down")

    harness.process(queues("a1 b1"))

    assert had_frames == [True, True]
    assert (harness.actions["a1"].__traceback__ is not None) is keeps_tracebacks


@pytest.mark.parametrize(
    ("history", "state"),
    [
        ({"topic": "orders"}, AttemptState("orders", 1, was_interrupted=False)),
        ({"attempts": 2, "failures": 5}, AttemptState("", 3, was_interrupted=False)),
        ({"takeovers": 1}, AttemptState("", 1, was_interrupted=True)),
    ],
)
def test_a_handler_sees_the_history_of_its_delivery(harness, history, state):
    seen = []
    harness.actions["a1"] = lambda: seen.append(current_attempt.get())

    harness.process(queues("a1", **history))

    assert seen == [state]


def test_no_call_starts_after_the_lease_has_expired(harness, simulation):
    expired, held = queues("a1 b1")
    expired.deadline = simulation.now

    harness.process([expired, held])

    assert harness.calls == ["b1"]
    assert progress([expired, held]) == [(0, None), (1, None)]


def test_a_success_that_cannot_be_marked_is_left_to_the_release(harness):
    queue = a_queue("a1 a2")
    harness.store.errors["complete"] = OutboxStoreError("down")

    harness.process([queue])

    assert (queue.finished, queue.unmarked, queue.result) == (0, 2, None)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"is_ordered": False}, (1, None)),
        ({"is_ordered": True}, (0, "wait 0.5 s")),
    ],
    ids=str,
)
def test_a_success_after_a_takeover_counts_only_without_an_order(harness, options, expected):
    claimed = queues("a1")
    harness.store.lost.add("a1")

    harness.process(claimed, **options)

    assert progress(claimed) == [expected]


def test_a_late_success_finishes_nothing_behind_a_skipped_event(harness):
    claimed = queues("a1 a2 b1")
    harness.store.lost.add("a1")
    harness.store.skipped.add("a1")

    harness.process(claimed, is_ordered=False)

    assert progress(claimed) == [(0, "wait 0.5 s"), (1, None)]


def test_a_late_success_that_cannot_be_recorded_waits_with_only_one_warning(harness, caplog):
    claimed = queues("a1")
    harness.store.lost.add("a1")
    harness.store.errors["complete_late"] = OutboxStoreError("down")

    harness.process(claimed, is_ordered=False)

    assert progress(claimed) == [(0, "wait 0.5 s")]
    assert [record.levelno for record in caplog.records] == [logging.WARNING]
