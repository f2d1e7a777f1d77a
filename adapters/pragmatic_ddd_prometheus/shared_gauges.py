"""The series that several applications of a process set, because they share an outbox label."""

import threading
from collections.abc import Callable, Iterable

from prometheus_client import Gauge

from pragmatic_ddd.application.metrics import Measurer, current_measurer


class SharedGauges:
    """Shows the worst value among the running applications, so none hides another. Thread-safe."""

    def __init__(self) -> None:
        self._latest: dict[Gauge, dict[Measurer, float]] = {}
        self._lock = threading.Lock()

    def set(
        self, series: Gauge, value: float, *, worst: Callable[[Iterable[float]], float] = max
    ) -> None:
        """Record a value. A program's own call replaces all others until the next measurement."""
        source = current_measurer.get()
        with self._lock:
            earlier = self._latest.pop(series, {})
            if source is not None:
                running = {other: earlier[other] for other in earlier if other.is_alive()}
                running[source] = value
                self._latest[series] = running
                value = worst(running.values())
            series.set(value)
