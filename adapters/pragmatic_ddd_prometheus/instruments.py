"""The Prometheus collectors, which exist once per registry, and the limit on their labels.

- An age is 0 if nothing waits.
- The label ``path`` is ``eager``, ``relay``, or ``direct`` for a send without the outbox.
- If a process or a Prometheus job has several outboxes, name each, as in
  ``PrometheusMetrics(outbox="orders")``. If outboxes share a name, the gauges show the highest
  value among those that run in a process, and the earliest time of a last round. In multiprocess
  mode, that is the process that has measured last.
- Combine gauges with ``max``, not ``sum``. Each relay measures the whole outbox every 30 s, and
  each worker its group, sagas and timers every 10 s. Both do so less often if that is slow. All
  roles report timers. Gauges freeze in a database outage and vanish with their processes, so also
  alert on ``up``.
- A custom store must set ``ClaimedMessage.stored_at`` to report the latency.
- Change data capture reports no sends or latency. Its lag includes up to a second between
  confirmations, and without read-back also ``offset.flush.interval.ms``.
- Labels never contain ids. Beyond 500 event types, subscribers or commands per process, counters
  and histograms use ``(other)``.
"""

import functools
import threading
from weakref import WeakKeyDictionary

import attrs
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.ports.metrics import PublishPath
from pragmatic_ddd_prometheus.shared_gauges import SharedGauges
from pragmatic_ddd_prometheus.subscriber_gauges import SubscriberGauges

_misuse = MisuseLog(__name__)

_MAX_LABEL_VALUES = 500
_MAX_LABEL_LENGTH = 200
_OVERFLOW = "(other)"
_CACHED_SERIES = 4096
# From an eager send to a long outage, in seconds.
_LATENCY_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600)


class Instruments:
    """The collectors of one registry. Thread-safe.

    ``sends``, ``calls`` and ``call_times`` return cached series, because ``labels()`` costs more
    than counting.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        counter = functools.partial(Counter, namespace="pragmatic_ddd", registry=registry)
        # Every gauge has a label, so that a process without a relay reports nothing, not zero.
        gauge = functools.partial(
            Gauge, namespace="pragmatic_ddd", registry=registry, multiprocess_mode="mostrecent"
        )
        self.backlog = gauge(
            "outbox_backlog",
            "Outbox rows that are pending, processing or failed.",
            ["outbox", "state"],
        )
        self.oldest_unsent_age = gauge(
            "outbox_oldest_unsent_age_seconds",
            "Age of the oldest pending or processing row.",
            ["outbox"],
        )
        self.oldest_failing_age = gauge(
            "outbox_oldest_failing_age_seconds",
            "Age of the oldest row that has used an attempt and is being retried.",
            ["outbox"],
        )
        self.unconfirmed = gauge(
            "outbox_unconfirmed",
            "Rows stored in cdc mode and not confirmed yet. outbox_backlog excludes them.",
            ["outbox"],
        )
        self.cdc_lag = gauge(
            "outbox_cdc_lag_seconds", "Age of the oldest unconfirmed row.", ["outbox"]
        )
        self.last_round = gauge(
            "relay_last_round_timestamp_seconds",
            "When the relay last finished a round. It advances while the relay is idle or the "
            "broker is down, but not while the database is down.",
            ["outbox"],
        )
        self.latency = Histogram(
            "pragmatic_ddd_commit_to_broker_seconds",
            "Time from storing a message to the broker's confirmation. It uses the database "
            "clock, and includes retries and time as a dead letter.",
            ["path"],
            buckets=_LATENCY_BUCKETS,
            registry=registry,
        )
        self.by_retries = counter(
            "outbox_sent_by_retries",
            "Sent outbox messages, by the retries needed: 0, 1, 2, 3-4, 5-9 or 10+.",
            ["retries"],
        )
        self.outbox_dead_letters = counter(
            "outbox_dead_letters",
            "Outbox messages that became FAILED. Unreadable rows show only in outbox_backlog.",
            ["event_type"],
        )
        self.left_to_relay = counter(
            "left_to_relay", "Messages that the eager publisher left for the relay to send."
        )
        self.leases_lost = counter(
            "leases_lost",
            "Results rejected because the row had a new owner. Each may mean a duplicate.",
            ["path"],
        )
        self.relay_errors = counter(
            "relay_errors",
            "Failed relay rounds, confirmation rounds, maintenance steps and store calls.",
        )
        self.discarded = counter(
            "events_discarded",
            "Events that RabbitMQ discarded, because no queue was bound for them.",
            ["event_type"],
        )
        self.cdc_skipped = counter(
            "outbox_cdc_skipped", "Rows that the connector passed without sending them."
        )
        self.stalled = counter(
            "consumer_stalled_seconds",
            "Time during which at least one message of a consumer was held up. The reason is "
            "retry (of a hand-wired subscriber), slow_handler or database. In an "
            "application, storing and handling each count an outage.",
            ["group", "reason"],
        )
        self._handler_duration = Histogram(
            "pragmatic_ddd_handler_duration_seconds",
            "Duration of a subscriber's call, whether it succeeds or fails. It includes the "
            "middleware and the handler's commit. A batch is one call.",
            ["subscriber"],
            buckets=_LATENCY_BUCKETS,
            registry=registry,
        )
        self._commit_to_handled = Histogram(
            "pragmatic_ddd_commit_to_handled_seconds",
            "Time from the creation of an event or job, or its due time, to the end of its "
            "successful call. It includes the rest of the transaction that stored it, retries and "
            "time as a dead letter.",
            ["subscriber"],
            buckets=_LATENCY_BUCKETS,
            registry=registry,
        )
        self.conflicts = counter(
            "command_conflicts",
            "Attempts of app.execute that lost to a concurrent transaction. The command is the "
            "function's name. The result is retried, or failed if the caller got the error.",
            ["command", "result"],
        )
        self.timeouts = counter(
            "handler_timeouts", "Calls that exceeded their timeout.", ["subscriber"]
        )
        self.throttled = counter(
            "subscriber_throttled_seconds",
            "Time spent waiting for a rate limit. It is added when the wait begins.",
            ["subscriber"],
        )
        self.shared_gauges = SharedGauges()
        self.subscriber_gauges = SubscriberGauges(gauge)
        self.timers_fired = counter(
            "timers_fired",
            "Fired timers. The kind is event, recurring, timeout or early.",
            ["kind", "event_type"],
        )
        self.timer_lateness = Histogram(
            "pragmatic_ddd_timer_lateness_seconds",
            "Time from a timer's due time to its firing.",
            ["kind"],
            buckets=_LATENCY_BUCKETS,
            registry=registry,
        )
        self.timers_overdue = gauge("timers_overdue", "Due timers that have not fired.", ["outbox"])
        self.oldest_overdue_age = gauge(
            "timer_oldest_overdue_age_seconds", "How long the oldest timer is overdue.", ["outbox"]
        )
        self.sagas = gauge(
            "saga_instances",
            "Saga instances that are running or waiting.",
            ["outbox", "saga", "state"],
        )
        self.oldest_saga_age = gauge(
            "saga_oldest_running_age_seconds",
            "Age of the oldest running instance.",
            ["outbox", "saga"],
        )
        self.saga_ignored = counter(
            "saga_events_ignored",
            "Events that reached no saga method. The reason is completed or missing for the "
            "instance, or cancelled for a timeout.",
            ["saga", "event_type", "reason"],
        )
        self.unrecognized = counter(
            "messages_unrecognized", "Ignored messages that no decoder recognized.", ["group"]
        )
        self._sends = counter(
            "sends",
            "Sends to the broker. The result is success or failure.",
            ["event_type", "path", "result"],
        )
        self._calls = counter(
            "subscriber_calls",
            "Calls to subscribers. Each event of a batch counts, but a RetryLater that uses no "
            "attempt does not.",
            ["event_type", "subscriber", "result"],
        )
        self._consumer_dead_letters = counter(
            "consumer_dead_letters",
            "Dead letters, counted once for each failed subscriber. A label is (unknown) if the "
            "message does not reveal it.",
            ["event_type", "subscriber"],
        )
        for path in (PublishPath.EAGER, PublishPath.RELAY):
            self.leases_lost.labels(path)  # start at zero, so that rate() sees the first loss
        self.event_types = BoundedLabel("event_type")
        self.commands = BoundedLabel("command")
        self._subscribers = BoundedLabel("subscriber")
        self.sends = functools.lru_cache(_CACHED_SERIES)(self._send_series)
        self.calls = functools.lru_cache(_CACHED_SERIES)(self._call_series)
        self.call_times = functools.lru_cache(_CACHED_SERIES)(self._time_series)

    def _send_series(self, event_type: str, path: str) -> Series:
        labels = self.event_types.value(event_type), path
        return Series(
            succeeded=self._sends.labels(*labels, "success"),
            failed=self._sends.labels(*labels, "failure"),
            dead_letters=self.outbox_dead_letters.labels(labels[0]),
        )

    def _call_series(self, event_type: str, subscriber: str) -> Series:
        labels = self.event_types.value(event_type), self._subscribers.value(subscriber)
        return Series(
            succeeded=self._calls.labels(*labels, "success"),
            failed=self._calls.labels(*labels, "failure"),
            dead_letters=self._consumer_dead_letters.labels(*labels),
        )

    def _time_series(self, subscriber: str) -> tuple[Histogram, Histogram]:
        label = self._subscribers.value(subscriber)
        return self._handler_duration.labels(label), self._commit_to_handled.labels(label)


@attrs.frozen(kw_only=True)
class Series:
    """Counters that are created together, because ``rate()`` misses a series' first value."""

    succeeded: Counter
    failed: Counter
    dead_letters: Counter


@attrs.define(eq=False)
class BoundedLabel:
    """Limits the number of values of a label. Another program can store any event type."""

    name: str
    _values: set[str] = attrs.field(factory=set, init=False)

    def value(self, text: str) -> str:
        """Return the label value for a name, or ``(other)`` once the limit is reached."""
        value = text[:_MAX_LABEL_LENGTH].encode(errors="replace").decode()
        if value not in self._values and len(self._values) >= _MAX_LABEL_VALUES:
            if _OVERFLOW not in self._values:
                _misuse.always("too-many-label-values").warn(
                    "label %s has reached %d values; further ones are counted as %s",
                    self.name,
                    _MAX_LABEL_VALUES,
                    _OVERFLOW,
                )
            value = _OVERFLOW
        self._values.add(value)
        return value


# A registry rejects a second collector with the same name.
_created: WeakKeyDictionary[CollectorRegistry, Instruments] = WeakKeyDictionary()
_lock = threading.Lock()


def instruments_of(registry: CollectorRegistry) -> Instruments:
    """Return the collectors of a registry, registering them on the first call."""
    with _lock:
        if registry not in _created:
            _created[registry] = Instruments(registry)
        return _created[registry]
