"""The background thread that confirms what a change data capture connector has sent."""

import datetime as dt
import logging
import math
import threading
import time
from collections.abc import Callable
from typing import Self

import attrs
from attrs import validators

from pragmatic_ddd.application.arguments import implements, is_callable, of_type
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox.backoff import Backoff
from pragmatic_ddd.application.process import call_at_exit, reset_in_child
from pragmatic_ddd.application.threads import JoinableThread, WakeUp
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd.ports.metrics import IEventMetrics

_logger = logging.getLogger(__name__)

_MAX_BACKOFF = dt.timedelta(seconds=5)
_LOG_EVERY_SECONDS = 60.0
_SHUTDOWN_SECONDS = 10.0


@attrs.define(kw_only=True, eq=False)
class ConfirmationLoop:
    """Calls a connector's ``confirm`` regularly, in a thread that logs errors and keeps running.

    Rows are purged only after their confirmation, so at least one process must run it in the modes
    ``switching`` and ``cdc``. Any number may.

    Attributes:
        confirm: Runs one round, such as ``CdcConnector.confirm``.
        interval: The time between two rounds.
        metrics: Its ``relay_failed`` counts the failed rounds.
        close: Called after the last round, such as ``CdcConnector.close``.

    Raises:
        TypeError: An argument has the wrong type.
    """

    confirm: Callable[[], object] = attrs.field(validator=is_callable())
    interval: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=1),
        validator=[of_type(dt.timedelta), validators.gt(dt.timedelta())],
    )
    metrics: IEventMetrics = attrs.field(factory=NoMetrics, validator=implements(IEventMetrics))
    close: Callable[[], object] | None = attrs.field(
        default=None, validator=validators.optional(is_callable())
    )
    _stop: WakeUp = attrs.field(init=False, repr=False)
    _thread: threading.Thread | None = attrs.field(init=False, repr=False)
    _problem: str | None = attrs.field(init=False, repr=False)
    _errors: int = attrs.field(init=False, repr=False)
    _logged_at: float = attrs.field(init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._reset()
        reset_in_child(self._reset)

    def _reset(self) -> None:
        self._stop, self._thread, self._problem = WakeUp(), None, "starting"
        self._errors, self._logged_at = 0, -math.inf

    def start(self) -> None:
        """Run rounds until ``shutdown`` or interpreter exit. It does nothing while they run."""
        if self._thread is None or not self._thread.is_alive():
            self._reset()
            self._thread = JoinableThread("outbox-confirmation", self._run)
            self._thread.start()
            call_at_exit(self.shutdown)

    def shutdown(self) -> None:
        """Stop, and wait up to 10 seconds for the current round. Idempotent."""
        self._stop.notify()
        if self._thread is not None:
            self._thread.join(_SHUTDOWN_SECONDS)

    def check_health(self) -> ComponentHealth:
        """Return its state, without blocking. While rounds fail, it is live but not ready."""
        if self._thread is None or not self._thread.is_alive():
            return ComponentHealth.not_live("not running")
        problem = self._problem
        return ComponentHealth.not_ready(problem) if problem else ComponentHealth.ready()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()

    def _run(self) -> None:
        while not self._stop.sleep(self._round().total_seconds()):
            pass
        if self.close is not None:
            self.close()

    def _round(self) -> dt.timedelta:
        """Return the delay until the next round."""
        try:
            self.confirm()
        except Exception as error:  # noqa: BLE001  # the thread's outermost frame
            self._report(error)
            backoff = Backoff(base=self.interval, cap=_MAX_BACKOFF)
            return max(self.interval, backoff.delay(self._errors))
        if self._errors:
            _logger.info("confirmation has recovered after %d failed rounds", self._errors)
        self._problem, self._errors, self._logged_at = None, 0, -math.inf
        return self.interval

    def _report(self, error: Exception) -> None:
        self._errors += 1
        if time.monotonic() - self._logged_at >= _LOG_EVERY_SECONDS:
            self._logged_at = time.monotonic()
            _logger.error(
                "cannot confirm that the connector has sent the outbox's events; will retry: %s",
                error,
                exc_info=None if isinstance(error, PragmaticError) else error,
            )
        try:
            self.metrics.relay_failed()
        except Exception:  # must not stop the thread
            _logger.exception("failed to record metrics")
        # Not the error's text, which can contain a URL.
        self._problem = f"the last round failed with {type(error).__name__}"
