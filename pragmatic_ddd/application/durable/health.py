"""Whether the subscribers of a process are live and ready, and what delays them."""

import datetime as dt
import time
from collections.abc import Sequence

import attrs

from pragmatic_ddd.application.background.process import busy_pool_threads
from pragmatic_ddd.application.durable.outcomes import Item
from pragmatic_ddd.application.durable.processing import DeliveryProcessor
from pragmatic_ddd.application.durable.scheduler import DeliveryScheduler
from pragmatic_ddd.application.durable.subscribers import DurableSubscriber
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import SubscriberBacklog


@attrs.frozen(eq=False, kw_only=True)
class DeliveryHealth:
    """Only reads the state of this process, and sends no statement. Thread-safe.

    Attributes:
        scheduler: The scheduler to watch.
        processor: Runs its handlers.
        subscribers: The subscribers that it supplies.
        max_abandoned_handlers: With more of them, the process is not live.
        slow_after: How long a handler may run before it is reported.
    """

    scheduler: DeliveryScheduler
    processor: DeliveryProcessor
    subscribers: Sequence[DurableSubscriber]
    max_abandoned_handlers: int
    slow_after: dt.timedelta

    @property
    def waiting_since(self) -> float | None:
        """The monotonic time since which the scheduler or a handler cannot use the database."""
        return self.scheduler.failing_since or self.processor.outages.failing_since()

    @property
    def abandoned_handlers(self) -> int:
        """The number of abandoned handlers that have not returned yet."""
        return self.processor.supervisor.abandoned_count

    @property
    def has_unfinished_calls(self) -> bool:
        """Whether a handler may be running, even if it was cancelled or abandoned."""
        if self.scheduler.running() or self.scheduler.late_calls.exist or self.abandoned_handlers:
            return True
        return self.processor.supervisor.has_cancelled_task and bool(busy_pool_threads())

    @property
    def throttled_subscribers(self) -> int:
        """The number of subscribers that claim nothing until their next turn."""
        now = time.monotonic()
        return sum(
            self.processor.throttled_until(subscriber.name) > now for subscriber in self.subscribers
        )

    def check(self, backlogs: Sequence[SubscriberBacklog]) -> ComponentHealth:
        """Return the state. One bad event must not stop traffic, so only an outage is not ready."""
        if not self.scheduler.is_alive:
            return ComponentHealth.not_live("the scheduler has stopped; see the log")
        if shortage := self.thread_shortage():
            fix = "restart the process, and give the handlers' network calls a timeout"
            return ComponentHealth.not_live(f"{shortage}: {fix}")
        blockage = self.scheduler.loop_watch.blockage()
        if blockage and self.scheduler.loop_watch.overdue_calls():
            return ComponentHealth.not_live(
                f"{blockage}, beyond the handler's timeout: restart the process, and see the log "
                "for the blocking call"
            )
        if (since := self.scheduler.failing_since) is not None:
            return failing_health(since, self.scheduler.last_error_type)
        if (since := self.processor.outages.failing_since()) is not None:
            return failing_health(since, OutboxStoreError)
        counts = {
            "paused subscriber(s)": sum(self.scheduler.paused.values()),
            "subscriber(s) waiting for a rate limit": self.throttled_subscribers,
            "event(s) being retried": sum(backlog.retrying for backlog in backlogs),
            "dead letter(s)": sum(backlog.failed for backlog in backlogs),
            "slow handler(s)": len(self.slow_handlers()),
            "abandoned handler(s)": self.abandoned_handlers,
        }
        details = [f"{count} {what}" for what, count in counts.items() if count]
        if blockage:
            details.append(blockage)
        return ComponentHealth.ready("; ".join(["running", *details]))

    def thread_shortage(self) -> str | None:
        """Return why only a restart can free enough threads, if that is so."""
        if self.abandoned_handlers > self.max_abandoned_handlers:
            return f"{self.abandoned_handlers} abandoned handlers are still running"
        if self.processor.supervisor.is_executor_stuck:
            return "asyncio.to_thread has had no free thread since a handler was cancelled"
        return None

    def waiting_for_loop(self) -> set[str]:
        """Return the names of the subscribers whose event loop is blocked."""
        if not self.scheduler.loop_watch.is_blocked:
            return set()
        return {subscriber.name for subscriber in self.subscribers if subscriber.uses_loop}

    def slow_handlers(self) -> set[Item]:
        """Return the first item of each batch that has been running for ``slow_after``."""
        threshold = time.monotonic() - self.slow_after.total_seconds()
        return {item for item, since in self.scheduler.running().items() if since <= threshold}


def failing_health(since: float, error_type: type[BaseException]) -> ComponentHealth:
    """Return the state of a component whose rounds have been failing since a monotonic time."""
    seconds = time.monotonic() - since
    if issubclass(error_type, OutboxStoreError):
        return ComponentHealth.not_ready(f"waiting for the database for {seconds:.0f} s")
    # Not the error's text, which can contain a password or a payload.
    return ComponentHealth.not_ready(
        f"failing for {seconds:.0f} s, most recently with {error_type.__name__}; see the log"
    )
