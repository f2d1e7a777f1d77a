"""The background work of durable subscribers: health, heartbeats, metrics and the purge."""

import datetime as dt
import logging
import time
from abc import abstractmethod
from collections.abc import Callable, Collection, Sequence
from typing import Final, Protocol

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.arguments import offers
from pragmatic_ddd.application.deferral import deferrable
from pragmatic_ddd.application.durable.outcomes import Item
from pragmatic_ddd.application.durable.scheduler import DeliveryScheduler
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.log_fields import delivery_fields
from pragmatic_ddd.application.metrics import (
    report_stall,
    report_subscriber_backlogs,
    report_throttling,
    report_timeout,
)
from pragmatic_ddd.application.periodic import Job, PeriodicRunner, Purge, delay_after_measuring
from pragmatic_ddd.application.permanent_failures import failure_level
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd.ports.deliveries import IDeliveryStore, Registration, SubscriberBacklog
from pragmatic_ddd.ports.metrics import IEventMetrics, StallReason

_logger = logging.getLogger(__name__)
_misuse = MisuseLog(__name__)

HEARTBEAT_INTERVAL: Final = dt.timedelta(seconds=10)
UNSERVED_AFTER: Final = dt.timedelta(minutes=5)

_STALL_INTERVAL = dt.timedelta(seconds=1)
_SHUTDOWN_TIMEOUT = dt.timedelta(seconds=5)


class IRequeuesOrphans(Protocol):
    """A delivery store that may hold unfinished deliveries without a queue."""

    @abstractmethod
    def requeue_orphans(self, wake: Callable[[Collection[str]], None]) -> dt.timedelta:
        """Requeue some and wake their subscribers. Return the delay until the next call."""


@attrs.define(eq=False, kw_only=True)
class DeliveryMonitor:
    """Runs beside a scheduler, so that a slow query never delays a claim or a renewal.

    Attributes:
        group: The consumer group.
        scheduler: The scheduler to watch.
        store: The group's deliveries.
        registrations: What this process declares.
        excluded: The subscribers among them that it leaves to other workers.
        retention: How long finished deliveries are kept.
        slow_after: How long a handler may run before it is reported.
        metrics: Receives the backlogs and the stalled time.
        adjust_backlogs: Allows for the read models that are catching up.
        purge: The purge of the deliveries that have finished before the retention.
    """

    group: str
    scheduler: DeliveryScheduler
    store: IDeliveryStore
    registrations: Sequence[Registration]
    excluded: Collection[str] = ()
    retention: dt.timedelta
    slow_after: dt.timedelta
    metrics: IEventMetrics
    adjust_backlogs: Callable[[Sequence[SubscriberBacklog]], Sequence[SubscriberBacklog]] = list
    purge: Purge = attrs.field(init=False)
    _backlogs: Sequence[SubscriberBacklog] = attrs.field(default=(), init=False)
    _unserved: set[tuple[str, str]] = attrs.field(factory=set, init=False)
    _slow: set[Item] = attrs.field(factory=set, init=False)
    _checked_at: float = attrs.field(factory=time.monotonic, init=False)
    _runner: PeriodicRunner = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.purge = Purge(
            lambda size: self.store.purge(older_than=self.retention, batch_size=size)
        )
        jobs = [
            Job(self._report_stalls, self._report_error),
            Job(self._measure, self._report_error),
            Job(deferrable(self.purge.step), self._report_error),
            Job(deferrable(self._heartbeat), self._report_error, first_delay=HEARTBEAT_INTERVAL),
        ]
        if offers(store := self.store, IRequeuesOrphans):
            jobs.append(Job(lambda: store.requeue_orphans(self.scheduler.wake), self._report_error))
        self._runner = PeriodicRunner("durable-monitor", jobs)

    def start(self) -> None:
        """Record the first heartbeat, and start the thread."""
        self._heartbeat()
        # A counter must start at zero, or its first increase is missed.
        for subscriber in self.scheduler.paused:
            report_timeout(self.metrics, subscriber, 0)
            report_throttling(self.metrics, subscriber, 0.0)
        self._runner.start()

    def shutdown(self) -> None:
        """Stop the thread. Idempotent."""
        self._runner.shutdown(_SHUTDOWN_TIMEOUT)

    def check_health(self) -> ComponentHealth:
        """Return the state. One bad event must not stop traffic, so only an outage is not ready."""
        if not self.scheduler.is_alive:
            return ComponentHealth.not_live("the scheduler has stopped; see the log")
        if shortage := self.scheduler.thread_shortage():
            fix = "restart the process, and give the handlers' network calls a timeout"
            return ComponentHealth.not_live(f"{shortage}: {fix}")
        blockage = self.scheduler.loop_watch.blockage()
        if blockage and self.scheduler.loop_watch.overdue_calls():
            return ComponentHealth.not_live(
                f"{blockage}, beyond the handler's timeout: restart the process, and see the log "
                "for the blocking call"
            )
        if (since := self.scheduler.waiting_since) is not None:
            seconds = time.monotonic() - since
            return ComponentHealth.not_ready(f"waiting for the database for {seconds:.0f} s")
        counts = {
            "paused subscriber(s)": sum(self.scheduler.paused.values()),
            "subscriber(s) waiting for a rate limit": self.scheduler.throttled_subscribers,
            "event(s) being retried": sum(backlog.retrying for backlog in self._backlogs),
            "dead letter(s)": sum(backlog.failed for backlog in self._backlogs),
            "slow handler(s)": len(self._slow_handlers()),
            "abandoned handler(s)": self.scheduler.abandoned_handlers,
        }
        details = [f"{count} {what}" for what, count in counts.items() if count]
        if blockage:
            details.append(blockage)
        return ComponentHealth.ready("; ".join(["running", *details]))

    def _report_error(self, error: BaseException) -> dt.timedelta:
        outage_level = logging.DEBUG if self.scheduler.failing_since else logging.WARNING
        _logger.log(
            failure_level(error, otherwise=outage_level),
            "the maintenance of durable subscribers failed and will be retried: %s",
            error,
            exc_info=None if isinstance(error, PragmaticError) else error,
        )
        return HEARTBEAT_INTERVAL

    def _heartbeat(self) -> dt.timedelta:
        declared = {
            (registration.subscriber, registration.event_type): registration
            for registration in self.registrations
        }
        served = [
            registration
            for (name, _), registration in declared.items()
            if name not in self.excluded
        ]
        others = self.store.heartbeat(served)
        unserved = {key for key, age in others.items() if key in declared and age >= UNSERVED_AFTER}
        for name, event_type in sorted(unserved - self._unserved):
            _misuse.always("unserved-subscriber").warn(
                "group %s stores %s for subscriber %r, which no worker is running. Start one "
                "with: pragmatic-ddd run --subscriber %r",
                self.group,
                event_type,
                name,
                name,
            )
        self._unserved = unserved
        return HEARTBEAT_INTERVAL

    def _measure(self) -> dt.timedelta:
        started = time.monotonic()
        self._backlogs = self.adjust_backlogs(self.store.backlogs())
        report_subscriber_backlogs(self.metrics, self.group, self._backlogs)
        return delay_after_measuring(started)

    def _report_stalls(self) -> dt.timedelta:
        now = time.monotonic()
        slow = self._slow_handlers()
        waiting = self.scheduler.waiting_for_loop()  # the blocked loop has its own warning
        for item in slow - self._slow:
            if item.queue.subscriber in waiting:
                continue
            _logger.warning(
                "subscriber %r has been handling event %s for more than %g s; if that is "
                "expected, raise consumer.slow-handler-threshold",
                item.queue.subscriber,
                item.delivery.message.message_id,
                self.slow_after.total_seconds(),
                extra=delivery_fields(item.delivery, item.queue.subscriber),
            )
        stalls = {
            StallReason.DATABASE: self.scheduler.waiting_since,
            StallReason.SLOW_HANDLER: slow,
        }
        for reason, stall in stalls.items():
            report_stall(self.metrics, self.group, reason, now - self._checked_at if stall else 0.0)
        self._checked_at = now
        self._slow = slow
        return _STALL_INTERVAL

    def _slow_handlers(self) -> set[Item]:
        threshold = time.monotonic() - self.slow_after.total_seconds()
        return {item for item, since in self.scheduler.running().items() if since <= threshold}
