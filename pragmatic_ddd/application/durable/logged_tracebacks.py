"""Remembers the tracebacks in the log, so that a failure of many events does not flood it."""

import re
import threading
import time
from typing import NamedTuple

import attrs

from pragmatic_ddd._redaction import linked_errors

_REPEAT_SECONDS = 600.0  # after this time, the same traceback is logged again
_MAX_TRACEBACKS = 1000
# The frames of all chained and grouped exceptions. Their messages usually differ for each event.
_FRAME = re.compile(r'(?m)^[ |]*File ".*", line \d+')


class _Entry(NamedTuple):
    event_id: str
    logged_at: float


@attrs.define(eq=False)
class LoggedTracebacks:
    """The tracebacks that were logged in the last ten minutes. Thread-safe."""

    _entries: dict[int, _Entry] = attrs.field(factory=dict, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def earlier_event(
        self, subscriber: str, error: Exception, traceback: str, event_id: str
    ) -> str | None:
        """Return the event that this traceback was logged for, or note that it is logged now."""
        # One line can fail in several ways.
        error_types = map(type, linked_errors(error))
        key = hash((subscriber, *error_types, *_FRAME.findall(traceback)))
        now = time.monotonic()
        with self._lock:
            entry = self._entries.get(key)
            if entry is not None and now - entry.logged_at < _REPEAT_SECONDS:
                return entry.event_id
            if len(self._entries) >= _MAX_TRACEBACKS:
                self._entries.clear()
            self._entries[key] = _Entry(event_id, now)
            return None
