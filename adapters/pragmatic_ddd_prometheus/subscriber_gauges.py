"""The gauges of durable subscribers, whose series end when a subscriber is removed."""

import threading
from collections.abc import Callable, Sequence

from prometheus_client import CollectorRegistry, Gauge

from pragmatic_ddd.ports.deliveries import SubscriberBacklog


class SubscriberGauges:
    """The latest measurement of each consumer group. Thread-safe."""

    def __init__(self, gauge: Callable[[str, str, list[str]], Gauge]) -> None:
        labels = ["group", "subscriber"]
        self._backlog = gauge(
            "subscriber_backlog",
            "Deliveries of a durable subscriber that are pending, retrying or failed.",
            [*labels, "state"],
        )
        self._age = gauge(
            "subscriber_oldest_pending_age_seconds",
            "Age of the oldest pending or retrying delivery, less the subscriber's delay.",
            labels,
        )
        self._paused = gauge(
            "subscriber_paused", "1 if an operator or an error has paused the subscriber.", labels
        )
        self._consecutive_failures = gauge(
            "subscriber_consecutive_failures",
            "Failures in a row of a subscriber with latest_only, for one aggregate or for all.",
            labels,
        )
        self._reported: dict[str, set[str]] = {}
        self._lock = threading.Lock()

    def record(
        self, group: str, backlogs: Sequence[SubscriberBacklog], combined: CollectorRegistry | None
    ) -> None:
        """Replace a group's series. In multiprocess mode, ``combined`` reads all processes."""
        names = {backlog.name for backlog in backlogs}
        with self._lock:
            if combined is not None and group not in self._reported:
                self._reported[group] = _subscribers_in(combined, group)
            for name in self._reported.get(group, set()) - names:
                for gauge, labels in self._series(group, name):
                    if combined is None:
                        gauge.remove(*labels)
                    else:  # prometheus-client cannot remove a series from its files
                        gauge.labels(*labels).set(0)
            self._reported[group] = names
            for backlog in backlogs:
                values = (
                    backlog.pending - backlog.retrying,
                    backlog.retrying,
                    backlog.failed,
                    backlog.oldest_pending_age.total_seconds(),
                    backlog.paused,
                    backlog.consecutive_failures,
                )
                for (gauge, labels), value in zip(
                    self._series(group, backlog.name), values, strict=True
                ):
                    gauge.labels(*labels).set(value)

    def _series(self, *labels: str) -> list[tuple[Gauge, tuple[str, ...]]]:
        return [
            *((self._backlog, (*labels, state)) for state in ("pending", "retrying", "failed")),
            (self._age, labels),
            (self._paused, labels),
            (self._consecutive_failures, labels),
        ]


def _subscribers_in(registry: CollectorRegistry, group: str) -> set[str]:
    """Return the subscribers that any process has reported, including one that has exited."""
    return {
        sample.labels["subscriber"]
        for family in registry.collect()
        if family.name == "pragmatic_ddd_subscriber_paused"
        for sample in family.samples
        if sample.labels["group"] == group
    }
