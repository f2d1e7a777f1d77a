"""Reports a "duplicate" that differs from the event that was handled under its id.

An inbox stores only the id, so this compares in memory. That covers the usual cause: broadcasts of
one domain event share its id, and arrive at about the same time. The second is still dropped,
because it may be another version of the same message.
"""

import threading
from collections import OrderedDict

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.background.process import reset_in_child
from pragmatic_ddd.application.message_context import event_fields
from pragmatic_ddd.domain.events import DomainEvent

_misuse = MisuseLog(__name__)

_MAX_EVENTS = 2000


class RecentEvents:
    """The types and aggregates of the events that this process handled last. Thread-safe."""

    def __init__(self) -> None:
        self._reset()
        reset_in_child(self._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._handled: OrderedDict[tuple[str, str], tuple[str, str]] = OrderedDict()

    def add(self, subscriber: str, event: DomainEvent) -> None:
        """Remember a handled event."""
        with self._lock:
            self._handled[subscriber, event.event_id] = (event.event_type, event.aggregate_id)
            if len(self._handled) > _MAX_EVENTS:
                self._handled.popitem(last=False)

    def warn_if_different(self, subscriber: str, dropped: DomainEvent) -> None:
        """Log a warning if another event was handled under the id of a dropped one."""
        with self._lock:
            handled = self._handled.get((subscriber, dropped.event_id))
        if handled is not None and handled != (dropped.event_type, dropped.aggregate_id):
            _misuse.always("reused-event-id").warn(
                "subscriber %r dropped %s of aggregate %r as a duplicate, because its id %s is "
                "also that of %s of aggregate %r: to handle both, give them different ids, or use "
                "a separate subscriber name for each event type",
                subscriber,
                dropped.event_type,
                dropped.aggregate_id,
                dropped.event_id,
                *handled,
                extra=event_fields(dropped, subscriber),
            )
