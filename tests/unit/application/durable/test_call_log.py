"""The level, the facts and the traceback of a call's log record."""

import logging

import pytest

from pragmatic_ddd.application.durable.config import Retry, RetryLater
from pragmatic_ddd.application.logs.permanent_failures import mark_permanent
from pragmatic_ddd.errors import InboxUnavailableError
from tests.unit.application.durable.builders import queues, seconds


class ConflictError(Exception):
    pass


@pytest.fixture
def records(harness, caplog):
    caplog.set_level(logging.INFO, "pragmatic_ddd.application.durable")
    harness.use_processor(call_level=logging.INFO)
    return lambda: caplog.records


@pytest.mark.parametrize(
    ("error", "history", "level", "has_traceback"),
    [
        (None, {}, logging.INFO, False),
        (RetryLater(seconds(5)), {}, logging.INFO, False),
        (ValueError(), {"failures": 3}, logging.WARNING, True),
        (ValueError(), {"attempts": 1, "failures": 1}, logging.WARNING, False),
        (ValueError(), {"attempts": 9, "failures": 9}, logging.ERROR, True),
        (InboxUnavailableError("down"), {}, logging.WARNING, True),
        (InboxUnavailableError("down"), {"failures": 1}, logging.WARNING, False),
        (mark_permanent(InboxUnavailableError("denied")), {"failures": 1}, logging.ERROR, False),
        (ConflictError(), {}, logging.INFO, False),
        (ConflictError(), {"attempts": 7, "failures": 7}, logging.WARNING, True),
        (ConflictError(), {"attempts": 8, "failures": 8}, logging.WARNING, False),
    ],
    ids=repr,
)
def test_the_error_and_the_earlier_failures_decide_the_level_and_the_traceback(
    harness, records, *, error, history, level, has_traceback
):
    harness.actions["a1"] = error

    harness.process(queues("a1", **history), retry=Retry(attempts=10), conflicts=(ConflictError,))

    (record,) = records()
    assert (record.levelno, bool(record.exc_info)) == (level, has_traceback)
    assert (record.pragmatic_ddd_event_id, record.pragmatic_ddd_subscriber) == ("a1", "ship")
    assert record.pragmatic_ddd_attempt == history.get("attempts", 0) + 1


def test_a_batch_has_one_record_with_its_size_and_duration(harness, records):
    harness.take("b1", 1.5)

    harness.process(queues("a1 b1 c1"))

    (record,) = records()
    assert "2 more" in record.getMessage()
    assert "1.500 s" in record.getMessage()


def test_an_event_whose_condition_is_false_has_no_record(harness, records):
    harness.process(queues("a1"), condition=lambda _: False)

    assert records() == []


def test_a_repeated_traceback_is_replaced_by_the_event_that_has_it(harness, records):
    for label in ("first", "second"):
        harness.actions[label] = ValueError()
        harness.process(queues(label))

    assert [bool(record.exc_info) for record in records()] == [True, False]
    assert "event first" in records()[1].getMessage()


@pytest.mark.parametrize(
    ("options", "history", "consequence"),
    [
        ({}, {}, "later events of its aggregate wait"),
        ({"is_ordered": False}, {}, "needs a replay"),
        ({"latest_only": True}, {}, "stays until a replay, a skip or a later event"),
        (
            {"latest_only": True},
            {"takeovers": 5, "crashes": 4},
            "later events of its aggregate wait",
        ),
    ],
)
def test_a_dead_letter_says_what_it_blocks(harness, records, options, history, consequence):
    harness.actions["a1"] = ValueError()

    harness.process(queues("a1", **history), retry=Retry(attempts=1), **options)

    (record,) = records()
    assert consequence in record.getMessage()
