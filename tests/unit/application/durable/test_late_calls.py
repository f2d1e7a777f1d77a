"""A call that outlasts the shutdown keeps its lease, so that no other process repeats it."""

import asyncio
import logging

import pytest

from pragmatic_ddd.application.durable import late_calls
from pragmatic_ddd.errors import OutboxStoreError
from tests.unit.application.durable.builders import progress, queues


def shut_down_during_call(harness, **options):
    harness.store.waiting += queues("a1")
    scheduler = harness.start(harness.subscriber(**options))
    scheduler.shutdown()
    return scheduler.late_calls


@pytest.mark.parametrize(
    ("error", "expected"), [(None, (1, None)), (ValueError(), (0, "wait 0.5 s"))]
)
def test_its_lease_is_renewed_until_its_result_is_stored(harness, simulation, error, expected):
    ends = []
    gate = harness.hang("a1", then=error)
    late = shut_down_during_call(harness)
    late.on_end = lambda: ends.append(progress(harness.store.released))
    simulation.run(7)
    assert late.exist
    assert len(harness.store.times["renew"]) == 1

    gate.set()
    simulation.run(1)

    assert ends == [[expected]]
    assert not late.exist


@pytest.mark.parametrize(
    ("errors", "levels"),
    [
        ({}, [logging.ERROR]),
        ({"abandon": OutboxStoreError("down")}, [logging.ERROR, logging.WARNING]),
    ],
    ids=["recorded", "not recorded"],
)
def test_the_call_is_reported_and_so_is_a_shutdown_that_will_count_as_a_crash(
    harness, caplog, errors, levels
):
    harness.hang("a1")
    harness.store.errors |= errors

    shut_down_during_call(harness)

    assert [record.levelno for record in caplog.records] == levels
    assert caplog.records[0].pragmatic_ddd_event_id == "a1"


def test_an_outage_is_logged_once_and_does_not_keep_an_ended_call(harness, simulation, caplog):
    gate = harness.hang("a1")
    late = shut_down_during_call(harness)
    caplog.clear()
    harness.store.errors["renew"] = OutboxStoreError("down")
    simulation.run(10)

    gate.set()
    simulation.run(3)

    assert [record.levelno for record in caplog.records] == [logging.WARNING]
    assert not late.exist


def test_an_operator_can_still_skip_it(harness, simulation):
    harness.hang("a1")
    late = shut_down_during_call(harness)

    harness.store.skipped.add("a1")
    simulation.run(7)

    assert progress(harness.store.released) == [(0, None)]
    assert not late.exist


@pytest.mark.parametrize("uses_loop", [True, False])
def test_only_a_thread_can_outlive_a_closed_loop(harness, simulation, uses_loop):
    harness.hang("a1")
    late = shut_down_during_call(harness, uses_loop=uses_loop)

    harness.loop.has_closed = True
    simulation.run(1)

    assert late.exist is not uses_loop


def test_a_cancelled_task_keeps_its_lease_while_a_pool_may_continue_its_work(
    harness, simulation, monkeypatch
):
    busy_threads = {"busy since the cancellation"}
    monkeypatch.setattr(late_calls, "busy_pool_threads", busy_threads.copy)
    gate = harness.hang("a1", then=asyncio.CancelledError())
    shut_down_during_call(harness, uses_loop=True)
    gate.set()
    simulation.run(1)
    assert harness.store.released == []

    busy_threads.clear()
    busy_threads.add("busy with later work")
    simulation.run(1)

    assert progress(harness.store.released) == [(0, "wait 0.5 s")]
