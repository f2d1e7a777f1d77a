"""The background threads of an ``Application`` whose events a connector sends."""

import datetime as dt
import time
from collections.abc import Callable

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.periodic import PeriodicRunner, PeriodicTask, Reminder
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.metrics import record_metric
from pragmatic_ddd.application.outbox import ConfirmationLoop
from pragmatic_ddd.errors import PragmaticError

_logger = get_logger(__name__)

_POLL_SECONDS = 0.2
_POLL_REST = 5  # times the duration of a poll, which grows with the backlog in `switching` mode
_MAX_REST_SECONDS = 2.0
_RETRY_DELAY = dt.timedelta(seconds=2)
_SHUTDOWN_TIMEOUT = dt.timedelta(seconds=10)


@attrs.define(kw_only=True, eq=False)
class ServiceConfirmation(ConfirmationLoop):
    """Also stores local jobs, in a second thread that never waits for Kafka or Kafka Connect.

    Attributes:
        store_jobs: Stores some jobs, and returns their number.
    """

    store_jobs: Callable[[], int]
    _jobs: PeriodicRunner | None = attrs.field(default=None, init=False, repr=False)
    _job_reminder: Reminder = attrs.field(factory=Reminder, init=False, repr=False)
    _job_problem: str | None = attrs.field(default=None, init=False, repr=False)

    def start(self) -> None:
        """See ``ConfirmationLoop``."""
        super().start()
        if self._jobs is None or not self._jobs.is_alive:
            self._jobs = PeriodicRunner("outbox-jobs", [PeriodicTask(self._poll, self._fail)])
            self._jobs.start()

    def shutdown(self) -> None:
        """See ``ConfirmationLoop``."""
        if self._jobs is not None:
            self._jobs.shutdown(_SHUTDOWN_TIMEOUT)
        super().shutdown()

    def check_health(self) -> ComponentHealth:
        """See ``ConfirmationLoop``."""
        health = super().check_health()
        problem = self._job_problem
        return ComponentHealth.not_ready(problem) if problem and health.is_ready else health

    def _poll(self) -> dt.timedelta:
        started = time.monotonic()
        count = self.store_jobs()
        self._job_problem = None
        self._job_reminder.reset()
        if count:
            return dt.timedelta()
        rest = min(_POLL_REST * (time.monotonic() - started), _MAX_REST_SECONDS)
        return dt.timedelta(seconds=max(_POLL_SECONDS, rest))

    def _fail(self, error: BaseException) -> dt.timedelta:
        if self._job_reminder.take():
            _logger.error(
                "cannot pass the outbox's jobs to their subscribers; will retry: %s",
                error,
                exc_info=None if isinstance(error, PragmaticError) else error,
            )
        record_metric(self.metrics.relay_failed)
        self._job_problem = f"storing jobs failed with {type(error).__name__}"
        return _RETRY_DELAY
