"""When the scheduler next claims for each subscriber. All times are monotonic, in seconds.

::

    after                                          the next claim is due
    a claim that has left due deliveries behind    at once
    any other claim                                with its next delivery, or at the next poll
    a wake-up                                      at once
    another worker's notification                  at once, or after a backoff if they bring no work
    the release of a probe or an unfinished queue  at once
    the release of a dependency's queue            at once

A rate limit postpones each of these until the subscriber's next turn.
"""

import datetime as dt
import math
from collections.abc import Callable, Collection, Sequence

from pragmatic_ddd.application.background.polling import NotificationBackoff, PollInterval
from pragmatic_ddd.application.durable.subscribers import DurableSubscriber
from pragmatic_ddd.ports.deliveries import ClaimedQueue


class ClaimTimetable:
    """Any thread may read, wake and notify it. Only the scheduler's thread plans and records."""

    def __init__(
        self, subscribers: Sequence[DurableSubscriber], poll_interval: dt.timedelta
    ) -> None:
        self._dependencies = {
            subscriber.name: {
                name for handler in subscriber.handlers.values() for name in handler.depends_on
            }
            for subscriber in subscribers
        }
        self._with_dependents = {name for names in self._dependencies.values() for name in names}
        self._planned_at = {subscriber.name: 0.0 for subscriber in subscribers}
        # Kept apart, so that the result of a running claim cannot overwrite a wake-up.
        self._woken_at: dict[str, float] = {}
        self._notified_at: dict[str, float] = {}
        self._backoffs = {subscriber.name: NotificationBackoff() for subscriber in subscribers}
        self._poll_at = 0.0
        self._poll_interval = PollInterval(poll_interval)

    def poll_sooner_after_events(self) -> None:
        """Shorten the poll interval whenever a claim has found deliveries."""
        self._poll_interval.is_adaptive = True

    def has_dependents(self, subscriber: str) -> bool:
        """Return whether releasing its queues makes another subscriber's claim due."""
        return subscriber in self._with_dependents

    def planned_at(self, subscriber: str) -> float:
        """Return when its next claim is or became due. It is zero while there is a backlog."""
        return self._planned_at[subscriber]

    def due_at(self, subscriber: str) -> float:
        """Like ``planned_at``, but including the wake-ups since the last ``plan``."""
        return min(
            self._woken_at.get(subscriber, math.inf),
            max(self._notified_at.get(subscriber, math.inf), self._backoffs[subscriber].ends_at),
            self._planned_at[subscriber],
        )

    def wake(self, subscribers: Collection[str], now: float) -> None:
        """Make their claims due."""
        for name in subscribers:
            self._woken_at.setdefault(name, now)

    def notify(self, subscribers: Collection[str], now: float) -> None:
        """Make their claims due when their backoffs end."""
        for name in subscribers:
            self._notified_at.setdefault(name, now)

    def plan(self, throttled_until: Callable[[str], float]) -> None:
        """Apply the wake-ups and the rate limits, before a round of claims."""
        while self._woken_at:
            name, woken_at = self._woken_at.popitem()
            self._planned_at[name] = min(self._planned_at[name], woken_at)
        while self._notified_at:
            name, notified_at = self._notified_at.popitem()
            backoff = self._backoffs[name]
            backoff.record_notification()
            self._planned_at[name] = min(self._planned_at[name], max(notified_at, backoff.ends_at))
        for name, planned_at in self._planned_at.items():
            self._planned_at[name] = max(planned_at, throttled_until(name))

    def record_round(self, started_at: float, now: float, *, has_found_work: bool) -> None:
        """Set the next poll. All subscribers share it, so that one call serves them."""
        if has_found_work:
            self._poll_interval.record_work()
        if self._poll_at <= started_at:
            self._poll_at = now + self._poll_interval.current().total_seconds()

    def record_claim(
        self, subscriber: str, wait_seconds: float, now: float, *, has_found_work: bool
    ) -> None:
        """After ``record_round``, note how long it is until a subscriber's next delivery is due."""
        self._backoffs[subscriber].record_attempt(has_found_work=has_found_work)
        if wait_seconds > 0:
            self._planned_at[subscriber] = min(now + wait_seconds, self._poll_at)
        else:
            self._planned_at[subscriber] = 0.0

    def record_release(self, queues: Sequence[ClaimedQueue], now: float) -> None:
        """Make the claims due that may find more deliveries after this release."""
        names = {queue.subscriber for queue in queues}
        with_more_work = {
            queue.subscriber for queue in queues if queue.is_probe or not queue.is_drained
        }
        for name, dependencies in self._dependencies.items():
            if name in with_more_work or not names.isdisjoint(dependencies):
                self._planned_at[name] = min(self._planned_at[name], now)
