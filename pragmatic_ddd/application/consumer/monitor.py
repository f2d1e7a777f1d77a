"""Reports what holds a consumer up: a database outage, retries, or a slow handler."""

import contextlib
import datetime as dt
import logging
import threading
import time
from collections.abc import Iterator
from typing import Any

import attrs

from pragmatic_ddd.application.events.consumption import is_outage
from pragmatic_ddd.application.events.retries import Redeliveries, error_line
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.metrics import report_stall
from pragmatic_ddd.application.threads import join_all, start_thread
from pragmatic_ddd.ports.consumer import InboundMessage
from pragmatic_ddd.ports.metrics import IEventMetrics, StallReason

_MAX_INTERVAL_SECONDS = 1.0
_MIN_INTERVAL_SECONDS = 0.01
_REMINDER_SECONDS = 60.0
# A message whose retry is this overdue has moved to another consumer, or waits for a busy thread.
_OVERDUE_SECONDS = 5.0


@attrs.define(eq=False)
class _Attempt:
    message: InboundMessage[Any]
    started_at: float
    warnings: int = 0


@attrs.define(eq=False, kw_only=True)
class ConsumerMonitor:
    """Watches the messages of one consumer group in this process. Thread-safe.

    Attributes:
        group: The consumer group.
        redeliveries: The messages that have failed.
        slow_after: How long a handler may run before it is reported.
        metrics: Receives the stalled time.
        logger: The adapter's logger.
    """

    group: str
    redeliveries: Redeliveries
    slow_after: dt.timedelta
    metrics: IEventMetrics
    logger: logging.Logger
    _running: set[_Attempt] = attrs.field(factory=set, init=False)
    _outage_logged_at: float | None = attrs.field(default=None, init=False)
    _stopped: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)
    _threads: list[threading.Thread] = attrs.field(factory=list, init=False, repr=False)

    def start(self) -> None:
        """Start the thread that logs slow handlers and records metrics."""
        self._threads.append(start_thread(f"monitor of consumer group {self.group}", self._run))

    def stop(self) -> None:
        """Stop the thread. Idempotent."""
        self._stopped.set()
        join_all(dt.timedelta(seconds=_MAX_INTERVAL_SECONDS), self._threads)

    @contextlib.contextmanager
    def watching(self, message: InboundMessage[Any]) -> Iterator[None]:
        """Record that a message is being handled during the block."""
        attempt = _Attempt(message, time.monotonic())
        self._running.add(attempt)
        try:
            yield
        finally:
            self._running.discard(attempt)

    def report_outage(self, message: InboundMessage[Any], error: BaseException) -> None:
        """Log that a message waits for the inbox's database, at most once a minute."""
        now, logged_at = time.monotonic(), self._outage_logged_at
        if logged_at is None or now - logged_at >= _REMINDER_SECONDS:
            self._outage_logged_at = now
            self.logger.warning(
                "%s waits for the inbox's database, and uses no attempts: %s",
                message.description,
                error_line(error),
            )

    def check_health(self) -> ComponentHealth:
        """Return the state. One bad event must not stop traffic, so a retry keeps it ready."""
        stalls = self._stalls()
        details = [_describe(reason, ages) for reason, ages in stalls.items() if ages]
        if stalls[StallReason.DATABASE]:
            return ComponentHealth.not_ready("; ".join(details))
        return ComponentHealth.ready("; ".join(["running", *details]))

    def _stalls(self) -> dict[StallReason, list[float]]:
        """Return, for each reason, how long each affected message has been held up."""
        now, running = time.monotonic(), self._running.copy()
        ages = (now - attempt.started_at for attempt in running)
        stalls: dict[StallReason, list[float]] = {reason: [] for reason in StallReason}
        stalls[StallReason.SLOW_HANDLER] += (
            age for age in ages if age >= self.slow_after.total_seconds()
        )
        running_keys = {attempt.message.key for attempt in running}
        for key, failure in self.redeliveries.failures().items():
            if key in running_keys or now < failure.not_before + _OVERDUE_SECONDS:
                reason = StallReason.DATABASE if is_outage(failure.error) else StallReason.RETRY
                stalls[reason].append(now - failure.since)
        return stalls

    def _run(self) -> None:
        quarter = self.slow_after.total_seconds() / 4
        interval = max(_MIN_INTERVAL_SECONDS, min(quarter, _MAX_INTERVAL_SECONDS))
        for reason in StallReason:  # start at zero, so that a rate shows the first stall
            report_stall(self.metrics, self.group, reason, 0.0)
        last = time.monotonic()
        while not self._stopped.wait(interval):
            now, stalls = time.monotonic(), self._stalls()
            for reason in filter(stalls.get, StallReason):
                report_stall(self.metrics, self.group, reason, now - last)
            last = now
            self._log_slow_handlers(now)
            if self._outage_logged_at is not None and not stalls[StallReason.DATABASE]:
                self._outage_logged_at = None
                self.logger.info("group %s no longer waits for the inbox's database", self.group)

    def _log_slow_handlers(self, now: float) -> None:
        """Log each slow handler at the threshold, and whenever its time has doubled."""
        for attempt in self._running.copy():
            seconds = now - attempt.started_at
            if seconds >= self.slow_after.total_seconds() * 2**attempt.warnings:
                attempt.warnings += 1
                self.logger.warning(
                    "%s: a handler has been running for %.0f s, and later messages wait for it; "
                    "if that is expected, raise consumer.slow-handler-threshold",
                    attempt.message.description,
                    seconds,
                )


def _describe(reason: StallReason, ages: list[float]) -> str:
    count, longest = len(ages), f"{max(ages):.0f} s"
    if reason is StallReason.DATABASE:
        return f"waiting for the inbox's database for {longest}"
    if reason is StallReason.RETRY:
        return f"retrying {count} message(s), the oldest for {longest}"
    return f"{count} slow handler(s), the longest running for {longest}"
