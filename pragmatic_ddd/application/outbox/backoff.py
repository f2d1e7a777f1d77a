"""When a failed send is tried again: exponential backoff with jitter and a cap."""

import datetime as dt
import logging
import random

import attrs
from attrs import validators

from pragmatic_ddd.application.arguments import of_type
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd.ports.metrics import IEventMetrics

_logger = logging.getLogger(__name__)

_LARGEST_DOUBLING = 40  # beyond it every cap is reached; 2**40 s would overflow a timedelta


@attrs.frozen(kw_only=True)
class Backoff:
    """Waits ``base``, then twice as long after each further failure, at most ``cap``.

    "Equal jitter": half of each wait is fixed, half is random, so that what failed together
    does not come back together (Marc Brooker, *Exponential Backoff and Jitter*, AWS, 2015).

    Attributes:
        base: Wait after the first failure, before jitter.
        cap: Longest wait.
    """

    base: dt.timedelta = attrs.field(
        validator=[of_type(dt.timedelta), validators.gt(dt.timedelta())]
    )
    cap: dt.timedelta = attrs.field(
        validator=[of_type(dt.timedelta), validators.gt(dt.timedelta())]
    )

    def delay(self, failures: int) -> dt.timedelta:
        """Return how long to wait after that many failures in a row, from 1; never above the cap.

        Any number is accepted, also one far beyond what arithmetic on durations could hold.
        """
        doublings = min(max(failures - 1, 0), _LARGEST_DOUBLING)
        seconds = min(self.base.total_seconds() * 2.0**doublings, self.cap.total_seconds())
        return dt.timedelta(seconds=seconds * random.uniform(0.5, 1.0))  # noqa: S311  # no secret


_BACKOFF = Backoff(base=dt.timedelta(seconds=1), cap=dt.timedelta(seconds=30))
_SHORTEST_PAUSE = dt.timedelta(seconds=1)


@attrs.define(kw_only=True, eq=False)
class RelayErrors:
    """Logs and counts the errors of rounds in a row. Used by one thread.

    Attributes:
        poll_interval: Where the outbox is away, no pause is longer: else a relay that polls
            every second would come back half a minute after its database.
        metrics: Told of each.
        in_a_row: How many there were since the last round without one.
    """

    poll_interval: dt.timedelta
    metrics: IEventMetrics
    in_a_row: int = attrs.field(default=0, init=False)

    def forget(self) -> None:
        """Note that a round went well."""
        self.in_a_row = 0

    def note(self, error: BaseException) -> dt.timedelta:
        """Tell of an error; return how long to wait before the next round. Never raises."""
        self.in_a_row += 1
        pause = _BACKOFF.delay(self.in_a_row)
        if isinstance(error, PragmaticError) and error.retryable:
            pause = min(pause, max(self.poll_interval, _SHORTEST_PAUSE))
        self._report(error, pause)
        return pause

    def _report(self, error: BaseException, pause: dt.timedelta) -> None:
        known = isinstance(error, PragmaticError)
        if known and self.in_a_row > 1:
            _logger.debug("outbox relay failed %d times in a row: %s", self.in_a_row, error)
        else:
            _logger.error(
                "outbox relay failed and goes on after %.1f s: %s",
                pause.total_seconds(),
                error,
                exc_info=error if not known else None,
            )
        try:
            self.metrics.relay_failed()
        except Exception:  # not even that may end the thread
            _logger.exception("the metrics failed")
