"""A no-op metrics implementation, and calls to ``IEventMetrics`` that never raise."""

import contextlib
import datetime as dt
import threading
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.ports.deliveries import SubscriberBacklog
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath, StallReason
from pragmatic_ddd.ports.outbox_message import Backlog, Delivered
from pragmatic_ddd.ports.timers import IgnoreReason, SagaBacklog, TimerBacklog, TimerKind

_logger = get_logger(__name__)


@attrs.define(eq=False)
class _RelayRun:
    """Identifies a relay, whose thread outlives it if the program has called ``run``."""

    thread: threading.Thread = attrs.field(factory=threading.current_thread)
    has_ended: bool = False

    def is_alive(self) -> bool:
        return not self.has_ended and self.thread.is_alive()


type Measurer = threading.Thread | _RelayRun

# Set while a running application or relay reports its gauges, but not in a program's own call.
current_measurer: ContextVar[Measurer | None] = ContextVar("current_measurer", default=None)


@attrs.frozen
class NoMetrics:
    """The default ``IEventMetrics``, which discards all measurements."""

    def published(self, event_type: str, path: PublishPath) -> None: ...

    def publish_failed(self, event_type: str, path: PublishPath, *, counted: bool) -> None: ...

    def dead_lettered(self, event_type: str) -> None: ...

    def left_to_relay(self, count: int) -> None: ...

    def lease_lost(self, path: PublishPath, count: int) -> None: ...

    def consumed(self, event_type: str, subscriber: str) -> None: ...

    def consume_failed(self, event_type: str, subscriber: str, *, final: bool) -> None: ...

    def relay_failed(self) -> None: ...

    def backlog(self, backlog: Backlog) -> None: ...


def record_metric[**P](method: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> None:
    """Call a method of ``IEventMetrics``, and log its error instead of raising it."""
    try:
        method(*args, **kwargs)
    except Exception:  # a broken metric must not change what happens to an event
        _logger.exception("failed to record metrics")


def report_confirmed(
    metrics: IEventMetrics, confirmed: Sequence[Delivered], path: PublishPath
) -> None:
    """Call ``sends_confirmed`` if the class of ``metrics`` defines it."""
    if confirmed:
        _call_optional(metrics, "sends_confirmed", confirmed, path)


def wants_confirmed(metrics: IEventMetrics) -> bool:
    """Return whether ``report_confirmed`` has any effect."""
    return callable(getattr(type(metrics), "sends_confirmed", None))


@contextlib.contextmanager
def measuring_relay() -> Iterator[None]:
    """Attribute the block's measurements to one relay, which stops at the end of the block."""
    run = _RelayRun()
    try:
        with current_measurer.set(run):
            yield
    finally:
        run.has_ended = True


def report_round(metrics: IEventMetrics) -> None:
    """Call ``relay_round_finished`` if the class of ``metrics`` defines it."""
    _call_optional(metrics, "relay_round_finished")


def report_discarded(metrics: IEventMetrics, event_type: str) -> None:
    """Call ``event_discarded`` if the class of ``metrics`` defines it."""
    _call_optional(metrics, "event_discarded", event_type)


def report_skipped(metrics: IEventMetrics, count: int) -> None:
    """Call ``skipped_by_connector`` if the class of ``metrics`` defines it."""
    _call_optional(metrics, "skipped_by_connector", count)


def report_stall(metrics: IEventMetrics, group: str, reason: StallReason, seconds: float) -> None:
    """Call ``consumer_stalled`` if the class of ``metrics`` defines it."""
    _call_optional(metrics, "consumer_stalled", group, reason, seconds)


def report_call_times(
    metrics: IEventMetrics,
    subscriber: str,
    duration: dt.timedelta,
    latencies: Sequence[dt.timedelta],
) -> None:
    """Call ``subscriber_call_timed`` if the class of ``metrics`` defines it."""
    _call_optional(metrics, "subscriber_call_timed", subscriber, duration, latencies)


def wants_call_times(metrics: IEventMetrics) -> bool:
    """Return whether ``report_call_times`` has any effect."""
    return callable(getattr(type(metrics), "subscriber_call_timed", None))


def report_conflict(metrics: IEventMetrics, command: str, *, final: bool) -> None:
    """Call ``command_conflicted`` if the class of ``metrics`` defines it."""
    _call_optional(metrics, "command_conflicted", command, final=final)


def report_timeout(metrics: IEventMetrics, subscriber: str, count: int = 1) -> None:
    """Call ``handler_timed_out`` if the class of ``metrics`` defines it."""
    _call_optional(metrics, "handler_timed_out", subscriber, count)


def report_throttling(metrics: IEventMetrics, subscriber: str, seconds: float) -> None:
    """Call ``subscriber_throttled`` if the class of ``metrics`` defines it."""
    _call_optional(metrics, "subscriber_throttled", subscriber, seconds)


def report_subscriber_backlogs(
    metrics: IEventMetrics, group: str, backlogs: Sequence[SubscriberBacklog]
) -> None:
    """Call ``subscriber_backlogs`` if the class of ``metrics`` defines it."""
    with current_measurer.set(threading.current_thread()):
        _call_optional(metrics, "subscriber_backlogs", group, backlogs)


def report_timer_fired(
    metrics: IEventMetrics, kind: TimerKind, event_type: str, lateness: dt.timedelta
) -> None:
    """Call ``timer_fired`` if the class of ``metrics`` defines it."""
    _call_optional(metrics, "timer_fired", kind, event_type, lateness)


def report_timer_backlogs(
    metrics: IEventMetrics, outbox: str, timers: TimerBacklog, sagas: Sequence[SagaBacklog]
) -> None:
    """Call ``timer_backlogs`` if the class of ``metrics`` defines it."""
    with current_measurer.set(threading.current_thread()):
        _call_optional(metrics, "timer_backlogs", outbox, timers, sagas)


def report_saga_ignored(
    metrics: IEventMetrics, saga: str, event_type: str, reason: IgnoreReason
) -> None:
    """Call ``saga_event_ignored`` if the class of ``metrics`` defines it."""
    _call_optional(metrics, "saga_event_ignored", saga, event_type, reason)


def report_unrecognized(metrics: IEventMetrics, group: str) -> None:
    """Call ``message_unrecognized`` if the class of ``metrics`` defines it."""
    _call_optional(metrics, "message_unrecognized", group)


def _call_optional(
    metrics: IEventMetrics, name: str, *arguments: object, **keywords: object
) -> None:
    if callable(getattr(type(metrics), name, None)):
        try:
            getattr(metrics, name)(*arguments, **keywords)
        except Exception:  # an older class may use the name for something else
            _logger.exception("failed to record metrics with %s", name)
