"""In-memory deduplication of read model reconciliation."""

import datetime as dt
import threading

import attrs

from pragmatic_ddd.application.clock import SystemClock
from pragmatic_ddd.application.inputs.arguments import implements, of_type
from pragmatic_ddd.domain.entity import lookup_key
from pragmatic_ddd.ports import IClock


@attrs.define(eq=False)
class InMemoryReconcileDedup:
    """Allows each view to be reconciled once per time window in this process.

    It keeps one entry for each view reconciled within the window and discards older entries.

    Attributes:
        window: The minimum time between two reconciliations of a view.
        clock: The time source. If it moves backwards, views may be reconciled sooner.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: ``window`` is not positive.
    """

    window: dt.timedelta = attrs.field(validator=of_type(dt.timedelta))
    clock: IClock = attrs.field(factory=SystemClock, validator=implements(IClock))
    _begun: dict[tuple[str, object], dt.datetime] = attrs.field(
        factory=dict, init=False, repr=False
    )
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        if self.window <= dt.timedelta():
            raise ValueError(f"window = {self.window!r}: must be positive")

    def begin(self, read_model: str, aggregate_id: object) -> bool:
        now, key = self.clock.now(), (read_model, lookup_key(aggregate_id))
        with self._lock:
            self._drop_old(now)
            if key in self._begun:
                return False
            self._begun[key] = now
            return True

    def forget(self, read_model: str, aggregate_id: object) -> None:
        with self._lock:
            self._begun.pop((read_model, lookup_key(aggregate_id)), None)

    def _drop_old(self, now: dt.datetime) -> None:
        """Drop expired entries, relying on insertion order to find the oldest first."""
        while self._begun:
            oldest = next(iter(self._begun))
            if dt.timedelta() <= now - self._begun[oldest] < self.window:
                return
            del self._begun[oldest]
