"""The turns of a rate limit with a burst, also while a deploy changes that limit."""

import pytest

from pragmatic_ddd.application.durable.bursts import Burst, LastTurns

BURST = Burst(size=3, interval=4, even_interval=2)


@pytest.mark.parametrize(
    ("last", "first_turn"),
    [
        (LastTurns.starting_at(0, BURST), 92),
        (LastTurns.starting_at(94, BURST), 98),
        (LastTurns.starting_at(100, BURST), 104),
        (LastTurns(even=99, steady=90, burst=BURST, start=0, calls=5), 94),
        (LastTurns(even=99, steady=90, burst=None, start=0, calls=5), 103),
    ],
    ids=["long idle", "briefly idle", "busy", "own booking", "booking without a burst"],
)
def test_passed_turns_are_saved_up_to_the_burst_unless_another_limit_has_booked(last, first_turn):
    assert BURST.first_turn(last, earliest=100) == first_turn


def test_a_burst_also_takes_even_turns_for_the_processes_without_one():
    last = BURST.after_booking(LastTurns.starting_at(10), earliest=100, turns=3)

    assert last == LastTurns(even=104, steady=100, burst=BURST, start=10, calls=3)


@pytest.mark.parametrize("earlier", [None, BURST, Burst(size=2, interval=2, even_interval=1)])
def test_only_the_turns_of_a_lower_limit_are_converted(earlier):
    last = LastTurns.starting_at(120, earlier)

    assert BURST.converted(last, booked_until=100) == last


def test_a_raised_limit_makes_up_for_earlier_calls_at_its_own_rate():
    lower = Burst(size=2, interval=20, even_interval=10)
    last = LastTurns(even=110, steady=100, burst=lower, start=0, calls=2)

    converted = BURST.converted(last, booked_until=100)

    assert converted == LastTurns(even=102, steady=96, burst=BURST, start=0, calls=2)
