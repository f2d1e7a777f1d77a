"""One call of a handler, which a timeout or an operator can end."""

import datetime as dt
import time

import pytest

from pragmatic_ddd.application.durable.calls import HandlerCall
from pragmatic_ddd.application.durable.config import RetryLater
from pragmatic_ddd.errors import HandlerTimeoutError
from tests.support.waiting import eventually

HOUR = dt.timedelta(hours=1)
MILLISECOND = dt.timedelta(milliseconds=1)


def test_overlapping_pauses_count_once():
    call = HandlerCall(HOUR, may_repeat=True)
    call.clock.stop(since=time.monotonic() - 100)  # before the call began
    with call.paused():
        stopped = call.clock.remaining_seconds()
    assert call.clock.remaining_seconds() == stopped
    assert round(stopped, 6) <= HOUR.total_seconds()  # sums of clock readings are inexact
    call.clock.start()
    eventually(lambda: call.clock.remaining_seconds() < stopped)


def test_a_stall_before_the_first_tick_is_deducted():
    call = HandlerCall(dt.timedelta(seconds=1), may_repeat=True)
    time.sleep(1.1)  # nothing ticks, as if another thread held the GIL
    assert call.clock.remaining_seconds() > 0


def test_the_clock_stops_while_a_call_waits_for_the_library():
    call = HandlerCall(HOUR, may_repeat=True)
    first_deadline = call.clock._deadline

    with call.paused():
        remaining = call.clock.remaining_seconds()
        paused_at = time.monotonic()
        eventually(lambda: time.monotonic() > paused_at)
        assert call.clock.remaining_seconds() == remaining

    assert call.clock._deadline > first_deadline
    eventually(lambda: call.clock.remaining_seconds() < remaining)


def test_a_call_that_has_ended_before_anything_waited_for_it_cannot_be_abandoned():
    call = HandlerCall(None, may_repeat=True)
    call.end()

    assert call.settled.done()
    assert not call.abandon()


def test_no_commit_begins_after_the_deadline_even_if_nothing_has_interrupted_the_call():
    call = HandlerCall(MILLISECOND, may_repeat=True)
    eventually(lambda: call.clock.remaining_seconds() < 0)

    with pytest.raises(HandlerTimeoutError):
        call.begin_commit()


def test_a_repetition_after_a_conflict_needs_a_new_turn():
    call = HandlerCall(None, may_repeat=False)
    call.enter_handler()

    with pytest.raises(RetryLater):
        call.enter_handler()


def test_a_turn_is_lost_by_a_long_wait_for_a_connection():
    call = HandlerCall(None, may_repeat=False)
    call.max_wait_before_handler = 0.001
    with call.paused():
        until = time.monotonic() + 0.002
        eventually(lambda: time.monotonic() > until)

    with pytest.raises(RetryLater):
        call.enter_handler()
