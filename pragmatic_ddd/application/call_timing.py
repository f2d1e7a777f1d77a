"""Reports how long a subscriber's call has taken, and how late its events were handled."""

import contextlib
import datetime as dt
import time
import uuid
from collections.abc import Iterable

from pragmatic_ddd.application.metrics import report_call_times
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.ports.metrics import IEventMetrics

_TIME_ORDERED_VERSION = 7


def report_call(
    metrics: IEventMetrics, subscriber: str, started_at: float, handled: Iterable[DomainEvent]
) -> None:
    """Report a call that began at a monotonic time. If it has failed, ``handled`` is empty."""
    duration = dt.timedelta(seconds=time.monotonic() - started_at)
    now = time.time()
    # Another machine's clock can be ahead.
    latencies = [dt.timedelta(seconds=max(0.0, now - _raised_at(event))) for event in handled]
    report_call_times(metrics, subscriber, duration, latencies)


def _raised_at(event: DomainEvent) -> float:
    """Return when an event was raised or, if it was scheduled, became due.

    A program can backdate ``occurred_at``, but a generated id has the time of its creation.
    """
    created_at = 0.0
    with contextlib.suppress(ValueError):  # a program or another system can choose any id
        event_id = uuid.UUID(event.event_id)
        if event_id.version == _TIME_ORDERED_VERSION:
            created_at = event_id.time / 1000
    return max(event.occurred_at.timestamp(), created_at)
