"""The turns of a rate limit with a burst. All times are in seconds, on the database clock.

A call may use a turn that has passed, up to ``size - 1`` intervals ago. To make up for that, a
period has ``size - 1`` fewer turns than the limit has calls.

During a deploy, other processes may declare the same limit without a burst. They know only the
*even* schedule, whose turns are closer together and cannot be saved. Two rules keep the limit for
both kinds together:

- Each call also takes an even turn, so that the other processes wait after a burst.
- Once one of them has booked, the saved turns are void, because that process may have used them.

The same rules apply to a process with a burst of another size, whose steady turns are spaced
differently.
"""

from typing import NamedTuple


class LastTurns(NamedTuple):
    """What the processes of a group have booked.

    Attributes:
        even: The last even turn of any process.
        even_with_burst: The last even turn of a process with a burst of this size.
        steady: The last turn on the schedule of the burst.
    """

    even: float
    even_with_burst: float
    steady: float


class Burst(NamedTuple):
    """The two schedules of a limit with a burst.

    Attributes:
        size: The number of calls that may start at once.
        interval: The time between two steady turns.
        even_interval: The time between two turns of the same limit without a burst.
    """

    size: int
    interval: float
    even_interval: float

    def first_turn(self, last: LastTurns, earliest: float) -> float:
        """Return the first free turn. A call whose turn is before ``earliest`` starts then."""
        previous = last.steady if last.even == last.even_with_burst else last.even
        return max(previous + self.interval, earliest - (self.size - 1) * self.interval)

    def after_booking(self, last: LastTurns, earliest: float, turns: int) -> LastTurns:
        """Return the last turns once this number of them has been booked."""
        steady = self.first_turn(last, earliest) + (turns - 1) * self.interval
        first_even = max(last.even + self.even_interval, earliest)
        even = max(first_even + (turns - 1) * self.even_interval, steady)
        return LastTurns(even=even, even_with_burst=even, steady=steady)
