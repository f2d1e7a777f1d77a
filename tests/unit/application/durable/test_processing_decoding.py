"""What happens to an event that cannot be decoded."""

import pytest

from pragmatic_ddd.application.durable.config import Retry
from pragmatic_ddd.errors import EventDeserializationError, UnknownEventTypeError
from tests.unit.application.durable.builders import Step, a_queue, describe, progress, queues


def invalid(cause=None):
    error = EventDeserializationError(Step.event_type, "total", "not a number")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "result", "stored_type"),
    [
        (invalid(), "dead letter", "EventDeserializationError"),
        (UnknownEventTypeError(Step.event_type, 2), "wait 0.5 s", "UnknownEventTypeError"),
        (invalid(ConnectionError("no key server")), "retry 1 s", "ConnectionError"),
        (RuntimeError("a bug in the serializer"), "retry 1 s", "RuntimeError"),
    ],
    ids=["invalid", "newer version", "outage of a codec", "other error"],
)
def test_only_an_invalid_payload_is_a_dead_letter_at_once(harness, error, result, stored_type):
    queue = a_queue()
    harness.serializer.errors["a1"] = error

    harness.process([queue])

    assert harness.calls == []
    assert describe(queue.result) == result
    assert queue.result.error.startswith(stored_type)


def test_the_other_aggregates_of_a_batch_are_handled(harness):
    claimed = queues("a1 a2 b1")
    harness.serializer.errors["a1"] = invalid()

    harness.process(claimed)

    assert harness.calls == ["b1"]
    assert progress(claimed) == [(0, "dead letter"), (1, None)]


def test_an_event_fails_only_once_it_is_the_first_of_its_queue(harness):
    claimed = queues("a1 a2 a3")
    harness.serializer.errors["a2"] = invalid()

    harness.process(claimed)

    assert harness.calls == ["a1"]
    assert progress(claimed) == [(1, None)]


def test_an_outage_of_a_codec_can_pause_the_subscriber_before_any_call(harness):
    claimed = queues("a1 b1 c1")
    harness.serializer.errors["b1"] = invalid(ConnectionError("no key server"))
    harness.serializer.errors["c1"] = invalid(ConnectionError("no key server"))

    must_stop = harness.process(claimed, retry=Retry(pause_on=[ConnectionError]))

    assert must_stop
    assert harness.calls == []
    assert progress(claimed) == [(0, None), (0, "wait 1 s"), (0, None)]
