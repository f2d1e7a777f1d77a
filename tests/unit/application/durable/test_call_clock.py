"""A timeout does not advance during waits and stalls that are not the handler's fault."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from pragmatic_ddd.application.durable.call_clock import CallClock
from tests.unit.application.durable.builders import seconds


@pytest.fixture
def clock(simulation):
    return CallClock(seconds(10), threading.RLock())


def test_it_counts_down_for_as_long_as_it_is_ticked(clock, simulation):
    for _ in range(10):
        simulation.run(clock.tick())

    assert clock.remaining_seconds() == 7.5
    assert clock.share_of_timeout() == 0.25


def test_a_call_without_a_timeout_uses_none_of_it(simulation):
    clock = CallClock(None, threading.RLock())
    simulation.run(0.5)

    assert (clock.remaining_seconds(), clock.share_of_timeout()) == (math.inf, 0)


@pytest.mark.parametrize(("stall", "remaining"), [(0.75, 9.25), (1, 9.75), (3600, 9.75)])
def test_a_stall_before_the_first_tick_is_deducted(clock, simulation, stall, remaining):
    simulation.now += stall

    assert clock.remaining_seconds() == remaining


def test_overlapping_pauses_count_once(clock, simulation):
    for step in (clock.stop, clock.stop, clock.start, clock.start):
        step()
        simulation.run(clock.tick())

    assert clock.remaining_seconds() == 9.75


def test_a_stall_during_a_pause_is_deducted_once(clock, simulation):
    clock.stop()
    simulation.now += 60
    clock.start()

    assert clock.remaining_seconds() == 10


@pytest.mark.parametrize(
    ("seconds_ago", "remaining"),
    [(None, 9.25), (0.5, 9.75), (100, 10)],
    ids=["now", "during the call", "before the call"],
)
def test_a_pause_that_is_noticed_late_counts_from_its_start(
    clock, simulation, seconds_ago, remaining
):
    simulation.run(0.75)

    clock.stop(since=seconds_ago and simulation.now - seconds_ago)

    assert clock.remaining_seconds() == remaining


def test_a_call_that_holds_its_lock_does_not_delay_the_ticks_of_other_calls():
    lock = threading.RLock()
    clock = CallClock(seconds(10), lock)

    with ThreadPoolExecutor(1) as pool, lock:
        assert pool.submit(clock.tick).result(timeout=30) == 0.25
