"""An error of ``pause_on`` pauses a subscriber until a probe succeeds."""

import pytest

from pragmatic_ddd.application.durable.config import Retry, RetryLater
from pragmatic_ddd.errors import OutboxStoreError
from tests.unit.application.durable.builders import (
    a_delivery,
    describe,
    progress,
    queue_of,
    queues,
    seconds,
)

PAUSING = Retry(attempts=1, first_delay=seconds(5), pause_on=[ConnectionError])
REFUSED = "ConnectionError: refused"


def refused_before(labels):
    return queues(labels, failures=1, last_error=REFUSED)


def a_probe():
    return [queue_of(a_delivery("a1"), is_probe=True)]


def test_the_error_pauses_the_whole_batch_and_uses_no_attempt(harness):
    claimed = queues("a1 b1")
    harness.actions["b1"] = ConnectionError("refused")

    must_stop = harness.process(claimed, retry=PAUSING)

    assert must_stop
    assert harness.calls == ["a1 b1"]
    assert progress(claimed) == [(0, "wait 5 s"), (0, "wait 5 s")]
    assert describe(harness.store.probes["ship"]) == "wait 5 s"


@pytest.mark.parametrize(
    ("error", "next_probe"), [(None, None), (ValueError(), None), (ConnectionError(), "wait 5 s")]
)
def test_a_probe_ends_the_pause_unless_it_fails_in_the_same_way(harness, error, next_probe):
    harness.actions["a1"] = error

    must_stop = harness.process(a_probe(), retry=PAUSING)

    assert describe(harness.store.probes["ship"]) == next_probe
    assert must_stop is (next_probe is not None)


def test_a_probe_that_does_not_reach_the_handler_is_repeated_at_once(harness):
    harness.process(a_probe(), retry=PAUSING, condition=lambda _: False)

    assert describe(harness.store.probes["ship"]) == "wait 0 s"


def test_a_postponement_never_pauses(harness):
    harness.actions["a1"] = RetryLater(seconds(5))

    assert not harness.process(queues("a1"), retry=Retry(pause_on=[Exception]))
    assert harness.store.probes == {}


def test_a_pause_that_cannot_be_stored_still_ends_the_claim(harness):
    claimed = queues("a1")
    harness.actions["a1"] = ConnectionError()
    harness.store.errors["set_probe"] = OutboxStoreError("down")

    assert harness.process(claimed, retry=PAUSING)
    assert progress(claimed) == [(0, "wait 5 s")]


def test_an_event_that_has_waited_is_retried_without_a_new_pause_or_an_attempt(harness):
    claimed = refused_before("a1")
    harness.actions["a1"] = ConnectionError()

    assert not harness.process(claimed, retry=PAUSING)
    assert progress(claimed) == [(0, "wait 10 s")]
    assert harness.store.probes == {}  # nor does it end the pause of another process


def test_an_event_that_has_only_used_attempts_starts_a_pause(harness):
    harness.actions["a1"] = ConnectionError()

    assert harness.process(queues("a1", failures=2, attempts=2), retry=PAUSING)


def test_an_event_that_has_waited_continues_the_pause_as_its_probe(harness):
    harness.actions["a1"] = ConnectionError()
    refused = a_delivery("a1", failures=1, last_error=REFUSED)

    assert harness.process([queue_of(refused, is_probe=True)], retry=PAUSING)
    assert describe(harness.store.probes["ship"]) == "wait 5 s"


@pytest.mark.parametrize("failures", [0, 1])
def test_an_event_that_has_waited_does_not_hold_back_the_rest_of_its_batch(harness, failures):
    claimed = [*refused_before("a1"), *queues("b1", failures=failures, last_error=REFUSED)]
    harness.actions["a1"] = ConnectionError()

    assert not harness.process(claimed, retry=PAUSING)
    assert progress(claimed) == [(0, "wait 10 s"), (1, None)]


@pytest.mark.parametrize(("failures", "delay"), [(0, "wait 5 s"), (1, "wait 10 s")])
def test_an_outage_uses_no_attempt_of_a_split_batch_and_a_new_event_pauses(
    harness, failures, delay
):
    claimed = [*refused_before("a1"), *queues("b1", failures=failures, last_error=REFUSED)]
    harness.actions["a1"] = ConnectionError()
    harness.actions["b1"] = ConnectionError()

    assert harness.process(claimed, retry=PAUSING) is (failures == 0)
    assert progress(claimed) == [(0, "wait 10 s"), (0, delay)]


@pytest.mark.parametrize("last_error", ["RetryLater: in 3 s", "InboxUnavailableError: down", ""])
def test_an_event_that_has_waited_for_another_reason_starts_a_pause(harness, last_error):
    harness.actions["a1"] = ConnectionError()

    assert harness.process(queues("a1", failures=1, last_error=last_error), retry=PAUSING)


@pytest.mark.parametrize(
    ("overcome", "pauses"), [(REFUSED, True), ("RetryLater: in 3 s", False), ("", False)]
)
def test_an_old_failure_pauses_once_after_a_recovery_from_that_error(harness, overcome, pauses):
    harness.process(queues("a1", last_error=overcome), retry=PAUSING)
    harness.actions["b1"] = ConnectionError()
    harness.actions["c1"] = ConnectionError()

    assert harness.process(refused_before("b1"), retry=PAUSING) is pauses
    assert not harness.process(refused_before("c1"), retry=PAUSING)
