"""Exponential backoff with jitter, for failed sends and failed relay rounds."""

import datetime as dt
import logging
import random

import attrs
from attrs import validators

from pragmatic_ddd.application.background.periodic import Reminder
from pragmatic_ddd.application.inputs.arguments import of_type
from pragmatic_ddd.application.logs.permanent_failures import needs_reminder
from pragmatic_ddd.application.metrics import record_metric
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd.ports.metrics import IEventMetrics

_logger = logging.getLogger(__name__)

_MAX_DOUBLINGS = 40  # reaches any cap, and keeps the arithmetic from overflowing
_MIN_ROUND_BACKOFF_CAP = dt.timedelta(seconds=1)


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


_ROUND_BACKOFF = Backoff(base=dt.timedelta(seconds=1), cap=dt.timedelta(seconds=30))


@attrs.define(kw_only=True, eq=False)
class RelayErrors:
    """Logs and counts failed relay rounds, and computes the backoff. Not thread-safe.

    Attributes:
        poll_interval: Caps the backoff while the database is unavailable. Otherwise a relay that
            polls every second could resume 30 seconds after the database has recovered.
        metrics: Counts each error.
        in_a_row: The number of errors since the last successful round.
    """

    poll_interval: dt.timedelta
    metrics: IEventMetrics
    in_a_row: int = attrs.field(default=0, init=False)
    _reminder: Reminder = attrs.field(factory=Reminder, init=False, repr=False)

    def reset(self) -> None:
        """Reset the backoff after a successful round."""
        if self.in_a_row:
            _logger.info("outbox relay has recovered after %d failed rounds", self.in_a_row)
        self.in_a_row = 0

    def record(self, error: BaseException) -> dt.timedelta:
        """Log and count an error, and return the delay before the next round. Never raises."""
        self.in_a_row += 1
        delay = _ROUND_BACKOFF.delay(self.in_a_row)
        if isinstance(error, PragmaticError) and error.retryable:
            delay = min(delay, max(self.poll_interval, _MIN_ROUND_BACKOFF_CAP))
        self._report(error, delay)
        return delay

    def _report(self, error: BaseException, delay: dt.timedelta) -> None:
        known = isinstance(error, PragmaticError)
        if not needs_reminder(error, self._reminder) and known and self.in_a_row > 1:
            _logger.debug("outbox relay failed %d times in a row: %s", self.in_a_row, error)
        else:
            _logger.error(
                "outbox relay failed; retrying in %.1f s: %s",
                delay.total_seconds(),
                error,
                exc_info=error if not known else None,
            )
        record_metric(self.metrics.relay_failed)
