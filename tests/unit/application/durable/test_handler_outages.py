"""When the failures of a handler count as an outage of the database."""

import datetime as dt

import pytest

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.durable.handler_outages import HandlerOutages
from pragmatic_ddd.errors import InboxUnavailableError, OutboxStoreError
from tests.unit.application.durable.builders import queues, seconds


def test_a_handler_outage_counts_once_it_lasts_and_until_its_retry_is_overdue():
    now = 100.0
    outages = HandlerOutages(monotonic=lambda: now)
    retry_in = dt.timedelta(seconds=3)

    outages.record("handler", now, retry_in)
    now = 103.0
    assert outages.failing_since() is None
    outages.record("handler", now, retry_in)
    now = 110.0
    assert outages.failing_since() == 100.0
    now = 112.0
    assert outages.failing_since() is None
    outages.record("handler", now, retry_in)
    assert outages.failing_since() is None


@pytest.mark.parametrize(
    ("lasted", "quiet_for", "is_failing"),
    [(1.75, 0, False), (2, 0, True), (2, 4.75, True), (2, 5, False)],
)
def test_rejected_connections_count_after_two_seconds_and_for_five_more(
    simulation, lasted, quiet_for, is_failing
):
    outages = HandlerOutages(simulation.monotonic)
    outages.record_refusal("handler")
    simulation.run(lasted)
    outages.record_refusal("handler")

    simulation.run(quiet_for)

    assert (outages.failing_since() is not None) is is_failing


def test_an_outage_lasts_while_a_retry_may_be_waiting_for_the_pool(simulation):
    outages = HandlerOutages(simulation.monotonic)
    for _ in range(2):
        started_at = simulation.now
        simulation.run(30)
        outages.record("handler", started_at, seconds(1))

    simulation.run(35)

    assert outages.failing_since() == started_at


def test_the_oldest_outage_counts_until_its_handler_recovers(simulation):
    outages = HandlerOutages(simulation.monotonic)
    began_at = simulation.now
    for handler in ("ship", "mail", "ship", "mail"):
        outages.record_refusal(handler)
        simulation.run(1)
    assert outages.failing_since() == began_at

    outages.clear("ship")

    assert outages.failing_since() == began_at + 1


def fail_twice(harness, subscriber, **history):
    """Return the time of the first failure."""
    began_at = harness.simulation.now
    harness.process(queues("a1", **history), subscriber)
    harness.simulation.run(2)
    harness.process(queues("a1", **history), subscriber)
    return began_at


@pytest.mark.parametrize("next_error", [None, ValueError()], ids=["success", "own failure"])
def test_calls_that_cannot_reach_the_database_are_an_outage_until_one_can(harness, next_error):
    subscriber = harness.subscriber()
    harness.actions["a1"] = InboxUnavailableError("down")
    began_at = fail_twice(harness, subscriber)
    assert harness.processor.outages.failing_since() == began_at

    harness.actions["a1"] = next_error
    harness.process(queues("a1"), subscriber)

    assert harness.processor.outages.failing_since() is None


def test_a_handlers_own_errors_are_not_an_outage(harness):
    harness.actions["a1"] = ConnectionError()

    fail_twice(harness, harness.subscriber())

    assert harness.processor.outages.failing_since() is None


def test_retries_that_cannot_record_their_start_are_an_outage(harness):
    harness.store.errors["mark_started"] = OutboxStoreError("down")

    began_at = fail_twice(harness, harness.subscriber(), takeovers=1)

    assert harness.processor.outages.failing_since() == began_at


def test_a_call_that_keeps_trying_to_connect_is_an_outage_before_it_ends(harness, simulation):
    began_at = simulation.now

    def connect():
        while True:
            current_call.get().on_connection_refused()
            simulation.run(1)

    harness.actions["a1"] = connect
    harness.process_in_thread(queues("a1"))
    simulation.run(2)

    assert harness.processor.outages.failing_since() == began_at
