"""Measures the calls of a handler, for metrics that record their times."""

import time
from collections.abc import Callable, Sequence

from pragmatic_ddd.application.call_timing import report_call
from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.metrics import wants_call_times
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.ports import IEventMetrics
from pragmatic_ddd.ports.deliveries import ClaimedDelivery

type _Call = Callable[[Sequence[DomainEvent], Sequence[ClaimedDelivery]], None]


def timed(call: _Call, metrics: IEventMetrics, subscriber: str, *, commits: bool) -> _Call:
    """Wrap a call, unless ``metrics`` has no use for its times.

    ``commits`` is whether the call itself marks its deliveries as DONE.
    """
    if not wants_call_times(metrics):
        return call

    def timed_call(events: Sequence[DomainEvent], deliveries: Sequence[ClaimedDelivery]) -> None:
        started_at = time.monotonic()
        handled: Sequence[DomainEvent] = ()
        try:
            call(events, deliveries)
            running = current_call.get()
            # After a timeout or a skip, a handler's return does not make its events DONE.
            if commits or running is None or running.interruption is None:
                handled = events
        finally:
            report_call(metrics, subscriber, started_at, handled)

    return timed_call
