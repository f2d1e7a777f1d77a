"""Background maintenance that gives way to the application instead of waiting for its locks.

The mark is a context variable, because the same store methods also serve callers that must wait,
such as ``pragmatic-ddd purge``.
"""

import contextvars
import datetime as dt
import time
from collections.abc import Callable

import attrs

from pragmatic_ddd.errors import OutboxStoreError

# As often as SQLite's own busy handler tries, so that steady writers do not starve the work.
_RETRY_DELAY = dt.timedelta(milliseconds=100)
_REPORT_AFTER_SECONDS = 300.0

_is_deferrable = contextvars.ContextVar("pragmatic_ddd.is_deferrable", default=False)


class DeferredError(OutboxStoreError):
    """The store has rolled back deferrable work, because the database is in use."""


def is_deferrable() -> bool:
    """Return whether a store may raise ``DeferredError`` instead of waiting for a lock."""
    return _is_deferrable.get()


@attrs.define(eq=False)
class Deferral:
    """Runs the work of one periodic task, and retries it quietly while the database is in use."""

    monotonic: Callable[[], float] = time.monotonic
    _deferred_since: float | None = attrs.field(default=None, init=False)

    def run(self, work: Callable[[], dt.timedelta]) -> dt.timedelta:
        """Return the delay until the next run.

        Raises:
            OutboxStoreError: The work has been deferred for minutes.
        """
        since = self.monotonic() if self._deferred_since is None else self._deferred_since
        self._deferred_since = None
        token = _is_deferrable.set(True)
        try:
            return work()
        except DeferredError as error:
            seconds = self.monotonic() - since
            if seconds >= _REPORT_AFTER_SECONDS:
                raise OutboxStoreError(f"postponed for {seconds:.0f} s, because {error}") from error
            self._deferred_since = since
            return _RETRY_DELAY
        finally:
            _is_deferrable.reset(token)


def deferrable(work: Callable[[], dt.timedelta]) -> Callable[[], dt.timedelta]:
    """Wrap the work of a periodic task in a ``Deferral``."""
    deferral = Deferral()
    return lambda: deferral.run(work)
