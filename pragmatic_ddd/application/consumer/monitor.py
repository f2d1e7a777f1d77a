"""Reports what holds a consumer up: a database outage, retries, or a slow handler."""

import datetime as dt
import logging
import time
from contextvars import Context
from typing import Any

import attrs

from pragmatic_ddd.application.background.periodic import PeriodicRunner, PeriodicTask, Reminder
from pragmatic_ddd.application.events.consumption import is_outage
from pragmatic_ddd.application.events.dispatch import current_call
from pragmatic_ddd.application.events.retries import Redeliveries, error_line
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.logs.log_fields import inbound_fields
from pragmatic_ddd.application.logs.permanent_failures import failure_level
from pragmatic_ddd.application.metrics import report_stall
from pragmatic_ddd.ports.consumer import InboundMessage
from pragmatic_ddd.ports.metrics import IEventMetrics, StallReason

_MAX_INTERVAL = dt.timedelta(seconds=1)
_MIN_INTERVAL = dt.timedelta(milliseconds=10)
# A message whose retry is this overdue has moved to another consumer, or waits for a busy thread.
_OVERDUE_SECONDS = 5.0


@attrs.define(eq=False, kw_only=True)
class ConsumerMonitor:
    """Watches the messages of one consumer group in this process. Thread-safe.

    Attributes:
        group: The consumer group.
        redeliveries: The messages that have failed.
        slow_after: How long a handler may run before it is reported.
        metrics: Receives the stalled time.
        logger: The adapter's logger.
        running: The start time and the context of each running attempt. Its thread adds it.
    """

    group: str
    redeliveries: Redeliveries
    slow_after: dt.timedelta
    metrics: IEventMetrics
    logger: logging.Logger
    running: dict[InboundMessage[Any], tuple[float, Context]] = attrs.field(
        factory=dict, init=False
    )
    _has_reported_outage: bool = attrs.field(default=False, init=False)
    _outage_reminder: Reminder = attrs.field(factory=Reminder, init=False, repr=False)
    _checked_at: float = attrs.field(default=0.0, init=False)
    _runner: PeriodicRunner = attrs.field(init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        task = PeriodicTask(self._check, self._report_error, first_delay=self._interval)
        self._runner = PeriodicRunner(f"monitor of consumer group {self.group}", [task])

    def start(self) -> None:
        """Start the thread that logs slow handlers and records metrics."""
        for reason in StallReason:  # start at zero, so that a rate shows the first stall
            report_stall(self.metrics, self.group, reason, 0.0)
        self._checked_at = time.monotonic()
        self._runner.start()

    def stop(self) -> None:
        """Stop the thread. Idempotent."""
        self._runner.shutdown(_MAX_INTERVAL)

    def report_outage(self, message: InboundMessage[Any], error: BaseException) -> None:
        """Log that a message waits for the inbox's database, at most once a minute."""
        if self._outage_reminder.take():
            self._has_reported_outage = True
            self.logger.log(
                failure_level(error),
                "%s waits for the inbox's database, which uses no attempts; the last error: %s",
                message.description,
                error_line(error),
                extra=inbound_fields(message),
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
        now = time.monotonic()
        running = self.running.copy()
        ages = (now - started_at for started_at, _ in running.values())
        stalls: dict[StallReason, list[float]] = {reason: [] for reason in StallReason}
        stalls[StallReason.SLOW_HANDLER] += (
            age for age in ages if age >= self.slow_after.total_seconds()
        )
        running_keys = {message.key for message in running}
        for key, failure in self.redeliveries.failures().items():
            if key in running_keys or now < failure.not_before + _OVERDUE_SECONDS:
                reason = StallReason.DATABASE if is_outage(failure.error) else StallReason.RETRY
                stalls[reason].append(now - failure.since)
        return stalls

    @property
    def _interval(self) -> dt.timedelta:
        return max(_MIN_INTERVAL, min(self.slow_after / 4, _MAX_INTERVAL))

    def _check(self) -> dt.timedelta:
        now = time.monotonic()
        stalls = self._stalls()
        for reason in filter(stalls.get, StallReason):
            report_stall(self.metrics, self.group, reason, now - self._checked_at)
        self._log_slow_handlers(self._checked_at, now)
        self._checked_at = now
        if self._has_reported_outage and not stalls[StallReason.DATABASE]:
            self._has_reported_outage = False
            self._outage_reminder.reset()
            self.logger.info("group %s no longer waits for the inbox's database", self.group)
        return self._interval

    def _report_error(self, error: BaseException) -> dt.timedelta:
        self.logger.error(
            "monitoring group %s failed and will be retried", self.group, exc_info=error
        )
        return _MAX_INTERVAL

    def _log_slow_handlers(self, last: float, now: float) -> None:
        """Log each slow handler at the threshold, and whenever its time has doubled."""
        for message, (started_at, context) in self.running.copy().items():
            before, after = (
                int(max(0.0, moment - started_at) / self.slow_after.total_seconds())
                for moment in (last, now)
            )
            if after.bit_length() > before.bit_length():
                self.logger.warning(
                    "%s: %s has been running for %.0f s, and later messages wait for it; "
                    "if that is expected, raise consumer.slow-handler-threshold",
                    message.description,
                    _describe_call(context),
                    now - started_at,
                    extra=inbound_fields(message),
                )


def _describe_call(context: Context) -> str:
    if (call := context.get(current_call)) is None:
        return "a handler"
    subscriber, event = call
    return f"subscriber {subscriber.code} of event {event.event_type} {event.event_id}"


def _describe(reason: StallReason, ages: list[float]) -> str:
    count = len(ages)
    longest = f"{max(ages):.0f} s"
    if reason is StallReason.DATABASE:
        return f"waiting for the inbox's database for {longest}"
    if reason is StallReason.RETRY:
        return f"retrying {count} message(s), the oldest for {longest}"
    return f"{count} slow handler(s), the longest running for {longest}"
