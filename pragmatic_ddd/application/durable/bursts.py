"""The turns of a rate limit with a burst. All times are in seconds, on the database clock.

A call may use a turn that has passed, up to ``size - 1`` intervals ago. To make up for that, a
period has ``size - 1`` fewer turns than the limit has calls.

During a deploy, other processes may declare the same limit without a burst. They know only the
*even* schedule, whose turns are closer together and cannot be saved. Two rules keep the limit for
both kinds together:

- Each call also takes an even turn, so that the other processes wait after a burst.
- Once one of them has booked, the saved turns are void, because that process may have used them.

The same rules apply to a process with another burst or a lower limit. A process with a higher limit
converts the schedules instead, because they count each recent call at the longer, earlier interval.
They know nothing of the calls before their start, so it saves no turn from before then.
"""

from typing import NamedTuple


class LastTurns(NamedTuple):
    """What the processes of a group have booked.

    Attributes:
        even: The last even turn of any process.
        steady: The last turn on the schedule of ``burst``.
        burst: The limit that has set ``even``, or ``None`` if it had no burst.
        start: The even turn at which the saved turns were last void.
        calls: The number of calls that have been booked since then.
    """

    even: float
    steady: float
    burst: Burst | None
    start: float
    calls: int

    @classmethod
    def starting_at(cls, even: float, burst: Burst | None = None) -> LastTurns:
        """Return schedules on which no turn up to ``even`` is saved."""
        return cls(even=even, steady=even, burst=burst, start=even, calls=0)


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
        previous = last.steady if last.burst == self else last.even
        return max(previous + self.interval, earliest - (self.size - 1) * self.interval)

    def after_booking(self, last: LastTurns, earliest: float, turns: int) -> LastTurns:
        """Return the last turns once this number of them has been booked."""
        if last.burst != self:
            last = LastTurns.starting_at(last.even, self)
        steady = self.first_turn(last, earliest) + (turns - 1) * self.interval
        first_even = max(last.even + self.even_interval, earliest)
        even = max(first_even + (turns - 1) * self.even_interval, steady)
        return LastTurns(even, steady, self, last.start, last.calls + turns)

    def converted(self, last: LastTurns, booked_until: float) -> LastTurns:
        """Return the last turns at this limit's intervals, if a lower limit has booked them.

        The calls that have not been made up for at ``booked_until`` carry over as a number of
        calls. No call that is already booked may start after that time.
        """
        lower = last.burst
        if lower is None or lower.even_interval <= self.even_interval:
            return last
        even_calls = (last.even - booked_until) / lower.even_interval
        even = min(last.even, booked_until + even_calls * self.even_interval)
        used_calls = max(0.0, lower.size + (last.steady - booked_until) / lower.interval)
        steady = max(
            booked_until - (self.size - used_calls) * self.interval,
            # Otherwise one call under a lower limit would renew a burst that was used before it.
            last.start + last.calls * self.interval,
        )
        # A lower steady rate may not have covered those calls.
        if self.interval > lower.interval or steady >= even:
            return LastTurns.starting_at(even, self)
        return LastTurns(even, steady, self, last.start, last.calls)
