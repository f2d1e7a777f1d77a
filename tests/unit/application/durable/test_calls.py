"""One call of a handler, which a timeout or an operator can end."""

import pytest

from pragmatic_ddd.application.durable.calls import HandlerCall
from pragmatic_ddd.application.durable.config import RetryLater
from pragmatic_ddd.errors import ClaimLostError, HandlerTimeoutError
from tests.unit.application.durable.builders import seconds


@pytest.fixture
def call(simulation):
    return HandlerCall(seconds(0.5), may_repeat=True)


def test_the_clock_stops_while_a_call_waits_for_the_library(call, simulation):
    with call.paused():
        simulation.run(0.5)
    simulation.run(0.25)

    assert call.clock.remaining_seconds() == 0.25


def test_a_call_that_has_ended_before_anything_waited_for_it_cannot_be_abandoned(call):
    call.end()

    assert call.settled.done()
    assert not call.abandon()


def test_no_commit_begins_after_the_deadline_even_if_nothing_has_interrupted_the_call(
    call, simulation
):
    simulation.run(0.5)

    with pytest.raises(HandlerTimeoutError):
        call.begin_commit()


@pytest.mark.parametrize(
    "step",
    [
        lambda call: call.enter_handler(),
        lambda call: call.begin_commit(),
        lambda call: call.add_task("task", print),
        lambda call: call.paused().__enter__(),
        lambda call: call.on_abandon(print).__enter__(),
    ],
    ids=["enter_handler", "begin_commit", "add_task", "paused", "on_abandon"],
)
def test_an_interrupted_call_cannot_take_another_step(call, step):
    call.interrupt(ValueError("the first reason"))
    call.interrupt(ValueError("the second reason"))

    with pytest.raises(ClaimLostError, match="the first reason"):
        step(call)


def test_a_call_that_has_ended_neither_times_out_nor_is_interrupted(call, simulation):
    call.end()
    simulation.run(0.75)

    call.interrupt(ValueError("too late"))
    call.check()

    assert call.interruption is None


def test_an_interruption_cancels_only_the_tasks_that_are_still_running(call):
    cancelled = []
    call.add_task("ended", lambda: cancelled.append("ended"))
    call.add_task("running", lambda: cancelled.append("running"))
    call.remove_task("ended")

    call.interrupt(ValueError())

    assert cancelled == ["running"]


def test_abandoning_frees_the_held_resources_from_the_inside_out_even_if_one_fails(call):
    freed = []
    with call.on_abandon(lambda: freed.append("no longer held")):
        pass

    with (
        call.on_abandon(lambda: freed.append("connection")),
        call.on_abandon(lambda: 1 / 0),
        call.on_abandon(lambda: freed.append("cursor")),
    ):
        assert call.abandon()
        assert not call.abandon()

    assert freed == ["cursor", "connection"]


def test_a_repetition_after_a_failed_commit_is_not_committing(call):
    call.enter_handler()
    call.begin_commit()
    assert call.is_committing

    call.enter_handler()

    assert not call.is_committing


def test_a_repetition_after_a_conflict_needs_a_new_turn():
    call = HandlerCall(None, may_repeat=False)
    call.enter_handler()

    with pytest.raises(RetryLater):
        call.enter_handler()


def test_a_turn_is_lost_by_a_long_wait_for_a_connection(simulation):
    call = HandlerCall(None, may_repeat=False)
    call.max_wait_before_handler = 0.25
    with call.paused():
        simulation.run(0.5)

    with pytest.raises(RetryLater):
        call.enter_handler()
