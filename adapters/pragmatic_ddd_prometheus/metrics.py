"""``IEventMetrics`` for prometheus-client.

``PrometheusMetrics`` objects with the same registry share their series. With
``PROMETHEUS_MULTIPROC_DIR``, ``metrics.exposition()`` and ``metrics.registry`` cover all processes,
even those that have exited. A removed subscriber's gauges then drop to 0 instead of disappearing.
"""

import collections
import datetime as dt
import math
import os
import time
from collections.abc import Sequence
from pathlib import Path

from prometheus_client import (
    CONTENT_TYPE_LATEST,
    REGISTRY,
    CollectorRegistry,
    Gauge,
    generate_latest,
    values,
)
from prometheus_client.multiprocess import MultiProcessCollector

from pragmatic_ddd.application.inputs.arguments import check_non_blank, check_type
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.deliveries import SubscriberBacklog
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath, StallReason
from pragmatic_ddd.ports.outbox_message import Backlog, Delivered
from pragmatic_ddd.ports.timers import IgnoreReason, SagaBacklog, TimerBacklog, TimerKind
from pragmatic_ddd_prometheus.instruments import instruments_of

_DIRECTORY = "PROMETHEUS_MULTIPROC_DIR"
# The label for each number of retries. The last also covers all higher numbers.
_RETRIES = ("0", "1", "2", *["3-4"] * 2, *["5-9"] * 5, "10+")


class PrometheusMetrics(IEventMetrics):
    """Records the metrics of the outbox and the subscribers for Prometheus. Thread-safe.

    Instances with the same registry share their series, so an application factory can create any
    number of them. If ``PROMETHEUS_MULTIPROC_DIR`` is set, all instances in all processes do.

    Args:
        registry: Where to register the metrics. Ignored in multiprocess mode.
        outbox: The ``outbox`` label of the gauges. Set it if one process or one Prometheus job
            has several outboxes, such as shards.

    Attributes:
        registry: The registry to serve. In multiprocess mode, it combines all processes.

    Raises:
        ConfigurationError: ``PROMETHEUS_MULTIPROC_DIR`` is not a directory, or was set too late.
        TypeError: An argument has the wrong type.
        ValueError: ``outbox`` is blank.
    """

    def __init__(self, registry: CollectorRegistry = REGISTRY, *, outbox: str = "default") -> None:
        check_type("registry", registry, CollectorRegistry)
        check_non_blank("outbox", outbox)
        self._outbox = outbox
        self._combined = combined = _multiprocess_registry()
        self.registry = registry if combined is None else combined
        # In multiprocess mode, two collectors with one name would overwrite each other's counts.
        self._instruments = instruments_of(registry if combined is None else REGISTRY)

    def exposition(self) -> tuple[bytes, str]:
        """Return the body and the content type of a response to a scrape of ``registry``."""
        return generate_latest(self.registry), CONTENT_TYPE_LATEST

    def published(self, event_type: str, path: PublishPath) -> None:
        self._instruments.sends(event_type, path).succeeded.inc()

    def publish_failed(self, event_type: str, path: PublishPath, *, counted: bool) -> None:
        self._instruments.sends(event_type, path).failed.inc()

    def dead_lettered(self, event_type: str) -> None:
        label = self._instruments.event_types.value(event_type)
        self._instruments.outbox_dead_letters.labels(label).inc()

    def left_to_relay(self, count: int) -> None:
        self._instruments.left_to_relay.inc(count)

    def lease_lost(self, path: PublishPath, count: int) -> None:
        self._instruments.leases_lost.labels(path).inc(count)

    def consumed(self, event_type: str, subscriber: str) -> None:
        self._instruments.calls(event_type, subscriber).succeeded.inc()

    def consume_failed(self, event_type: str, subscriber: str, *, final: bool) -> None:
        series = self._instruments.calls(event_type, subscriber)
        series.failed.inc()
        if final:
            series.dead_letters.inc()

    def relay_failed(self) -> None:
        self._instruments.relay_errors.inc()

    def backlog(self, backlog: Backlog) -> None:
        instruments = self._instruments
        for state in ("pending", "processing", "failed"):
            self._set(instruments.backlog, getattr(backlog, state), state)
        self._set(instruments.oldest_unsent_age, backlog.oldest_unsent_age.total_seconds())
        self._set(instruments.oldest_failing_age, backlog.oldest_failing_age.total_seconds())
        self._set(instruments.unconfirmed, backlog.unconfirmed)
        self._set(instruments.cdc_lag, backlog.oldest_unconfirmed_age.total_seconds())

    def sends_confirmed(self, confirmed: Sequence[Delivered], path: PublishPath) -> None:
        """Record the latency and the retries of sent outbox messages."""
        observe = self._instruments.latency.labels(path).observe
        for sent in confirmed:
            stored_at = sent.claimed.stored_at
            if stored_at is not None and math.isfinite(stored_at):
                observe(max(0.0, sent.confirmed_at - stored_at))  # the database clock can step back
        # An outage adds only failures, and an expired lease only attempts.
        retries = [max(sent.claimed.failures, sent.claimed.attempts) for sent in confirmed]
        for number, count in collections.Counter(retries).items():
            label = _RETRIES[number] if 0 <= number < len(_RETRIES) else _RETRIES[-1]
            self._instruments.by_retries.labels(label).inc(count)

    def relay_round_finished(self) -> None:
        """Record the time of a relay round."""
        series = self._instruments.last_round.labels(self._outbox)
        self._instruments.shared_gauges.set(series, time.time(), worst=min)

    def event_discarded(self, event_type: str) -> None:
        """Count a message that no consumer was bound to."""
        self._instruments.discarded.labels(self._instruments.event_types.value(event_type)).inc()

    def skipped_by_connector(self, count: int) -> None:
        """Count rows that the connector passed without sending them."""
        self._instruments.cdc_skipped.inc(count)

    def consumer_stalled(self, group: str, reason: StallReason, seconds: float) -> None:
        """Add time during which a consumer's messages were held up."""
        self._instruments.stalled.labels(group, reason).inc(seconds)

    def subscriber_call_timed(
        self, subscriber: str, duration: dt.timedelta, latencies: Sequence[dt.timedelta]
    ) -> None:
        """Record the duration of a call, and the latency of each event that it has handled."""
        durations, handled = self._instruments.call_times(subscriber)
        durations.observe(duration.total_seconds())
        for latency in latencies:
            handled.observe(latency.total_seconds())

    def command_conflicted(self, command: str, *, final: bool) -> None:
        """Count an attempt of a command that has lost to a concurrent transaction."""
        label = self._instruments.commands.value(command)
        # Both series are created, so that rate() sees the first failure after a retry.
        self._instruments.conflicts.labels(label, "retried").inc(not final)
        self._instruments.conflicts.labels(label, "failed").inc(final)

    def handler_timed_out(self, subscriber: str, count: int) -> None:
        """Count calls that have exceeded their timeout."""
        self._instruments.timeouts.labels(subscriber).inc(count)

    def subscriber_throttled(self, subscriber: str, seconds: float) -> None:
        """Add time that a subscriber waits for its rate limit."""
        self._instruments.throttled.labels(subscriber).inc(seconds)

    def subscriber_backlogs(self, group: str, backlogs: Sequence[SubscriberBacklog]) -> None:
        """Record the backlogs of all subscribers of a group."""
        self._instruments.subscriber_gauges.record(self._outbox, group, backlogs, self._combined)

    def timer_fired(self, kind: TimerKind, event_type: str, lateness: dt.timedelta) -> None:
        """Count a fired timer, and record how late it was."""
        label = self._instruments.event_types.value(event_type)
        self._instruments.timers_fired.labels(kind.lower(), label).inc()
        self._instruments.timer_lateness.labels(kind.lower()).observe(lateness.total_seconds())

    def timer_backlogs(
        self, outbox: str, timers: TimerBacklog, sagas: Sequence[SagaBacklog]
    ) -> None:
        """Record the overdue timers, and the instances of the sagas that this process runs."""
        del outbox  # the table's name; the label is that of the other gauges
        instruments = self._instruments
        self._set(instruments.timers_overdue, timers.overdue)
        self._set(instruments.oldest_overdue_age, timers.oldest_overdue_age.total_seconds())
        for saga in sagas:  # an omitted saga keeps its values, because a relay reports none
            self._set(instruments.sagas, saga.running, saga.name, "running")
            self._set(instruments.sagas, saga.waiting, saga.name, "waiting")
            age = saga.oldest_running_age.total_seconds()
            self._set(instruments.oldest_saga_age, age, saga.name)

    def saga_event_ignored(self, saga: str, event_type: str, reason: IgnoreReason) -> None:
        """Count an event that reached no saga method."""
        label = self._instruments.event_types.value(event_type)
        self._instruments.saga_ignored.labels(saga, label, reason).inc()

    def message_unrecognized(self, group: str) -> None:
        """Count a message that is neither a CloudEvent nor recognized by a decoder."""
        self._instruments.unrecognized.labels(group).inc()

    def _set(self, gauge: Gauge, value: float, *labels: str) -> None:
        self._instruments.shared_gauges.set(gauge.labels(self._outbox, *labels), value)


def _multiprocess_registry() -> CollectorRegistry | None:
    """Return a registry that reads the files of all processes, or ``None`` outside that mode."""
    directory = os.environ.get(_DIRECTORY, os.environ.get(_DIRECTORY.lower()))
    if directory is None:
        return None
    if not directory or not Path(directory).is_dir():
        problem = f"must be an existing directory, got {directory!r}: create it, or unset it"
        raise ConfigurationError([f"{_DIRECTORY} {problem}"])
    if values.ValueClass is values.MutexValue:
        problem = "was set after prometheus_client was imported: set it before the process starts"
        raise ConfigurationError([f"{_DIRECTORY} {problem}"])
    registry = CollectorRegistry()
    MultiProcessCollector(registry, directory)  # type: ignore[no-untyped-call]  # no annotations
    return registry
