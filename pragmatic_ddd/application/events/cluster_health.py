"""Recognizes the outage of one broker in a cluster, for clients that only report "not confirmed".

A send that fails repeatedly while its broker confirms others is the message's fault. If the
broker confirms nothing while another one is healthy, it is a partial outage. With a single broker,
or with all of them failing, the outbox's own outage detection applies.
"""

import threading
import time
from collections.abc import Callable, Iterable

import attrs

_PROBE_INTERVAL_SECONDS = 1.0


@attrs.define
class _Broker:
    confirmations: int = 0
    is_failing: bool = False
    # By topic, so that a forbidden topic does not suspend the broker's other topics.
    confirmations_at_failure: dict[str, int] = attrs.field(factory=dict)
    next_probe: dict[str, float] = attrs.field(factory=dict)


@attrs.define(eq=False)
class ClusterHealth:
    """The recent send results of each broker. Thread-safe.

    Attributes:
        monotonic: Seconds on a monotonic clock.
    """

    monotonic: Callable[[], float] = time.monotonic
    _brokers: dict[str, _Broker] = attrs.field(factory=dict, init=False)
    # Reentrant, because a signal handler may publish.
    _lock: threading.RLock = attrs.field(factory=threading.RLock, init=False, repr=False)

    def add(self, names: Iterable[str]) -> None:
        """Register brokers. The other methods ignore a broker that is not registered."""
        for name in names:
            self._brokers.setdefault(name, _Broker())

    def allows_send(self, name: str, topic: str) -> bool:
        """Return whether to send. An unavailable broker gets one probe per second and topic."""
        broker = self._brokers.get(name)
        if broker is None or not broker.is_failing:
            return True
        with self._lock:
            if topic not in broker.next_probe or not self.has_healthy_broker():
                return True
            if self.monotonic() < broker.next_probe[topic]:
                return False
            broker.next_probe[topic] = self.monotonic() + _PROBE_INTERVAL_SECONDS
            return True

    def record_confirmation(self, name: str) -> None:
        """Record that a broker confirmed a message."""
        broker = self._brokers.get(name)
        if broker is not None and broker.confirmations_at_failure:
            with self._lock:
                broker.confirmations += 1
                broker.is_failing = False
                broker.next_probe.clear()

    def record_failure(self, name: str, topic: str) -> bool:
        """Record an unconfirmed send, and return whether it indicates a partial outage."""
        broker = self._brokers.get(name)
        if broker is None:
            return False
        with self._lock:
            previous = broker.confirmations_at_failure.get(topic)
            broker.confirmations_at_failure[topic] = broker.confirmations
            broker.is_failing = True
            if previous == broker.confirmations:
                broker.next_probe.setdefault(topic, self.monotonic() + _PROBE_INTERVAL_SECONDS)
            return previous in (None, broker.confirmations) and self.has_healthy_broker()

    def has_healthy_broker(self) -> bool:
        """Return whether any broker has not failed since its last confirmation."""
        return not all(broker.is_failing for broker in tuple(self._brokers.values()))
