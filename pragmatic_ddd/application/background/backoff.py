"""Exponential backoff with jitter."""

import datetime as dt
import functools
import random

import attrs
from attrs import validators

from pragmatic_ddd.application.inputs.arguments import of_type

_MAX_DOUBLINGS = 40  # reaches any cap, and keeps the arithmetic from overflowing
# Without jitter, which makes it 14 to 28 hours.
_ABOUT_A_DAY = dt.timedelta(hours=28)
_FEWEST_ATTEMPTS = 15
_MOST_ATTEMPTS = 1000


@attrs.frozen(kw_only=True)
class Backoff:
    """A delay that starts at ``base`` and doubles after each failure, up to ``cap``.

    Half of each delay is random ("equal jitter"), so that messages that failed together are not
    retried together (Marc Brooker, *Exponential Backoff and Jitter*, AWS, 2015).

    Attributes:
        base: The delay after the first failure, before jitter.
        cap: The maximum delay.
    """

    base: dt.timedelta = attrs.field(
        validator=[of_type(dt.timedelta), validators.gt(dt.timedelta())]
    )
    cap: dt.timedelta = attrs.field(
        validator=[of_type(dt.timedelta), validators.gt(dt.timedelta())]
    )

    def delay(self, failures: int) -> dt.timedelta:
        """Return the delay after ``failures`` consecutive failures, which may be any number."""
        return self.longest_delay(failures) * random.uniform(0.5, 1.0)  # noqa: S311  # jitter

    def longest_delay(self, failures: int) -> dt.timedelta:
        """Return that delay without jitter."""
        doublings = min(max(failures - 1, 0), _MAX_DOUBLINGS)
        seconds = min(self.base.total_seconds() * 2.0**doublings, self.cap.total_seconds())
        return dt.timedelta(seconds=seconds)


@functools.lru_cache
def attempts_in_a_day(backoff: Backoff) -> int:
    """Return the number of attempts whose delays add up to about a day, from 15 to 1,000."""
    attempts = 1
    waited = dt.timedelta()
    while waited < _ABOUT_A_DAY and attempts < _MOST_ATTEMPTS:
        waited += backoff.longest_delay(attempts)
        attempts += 1
    return max(attempts, _FEWEST_ATTEMPTS)
