"""Decides whether a handler's transaction failed because of the database or because of the event.

Until the handler is called, the event has contributed only its key. Every database error is then an
outage, including a missing table, a missing permission and a lock timeout, unless the key itself
is rejected. The exception is an ``after_begin`` listener, which may select the event's tenant.

Afterwards, the event may be the cause: its handler can outlast the server's idle timeout, fill a
temporary table, or crash the server. Such a failure is an outage only twice for the same event. In
a real outage, the next delivery does not get as far as the handler, or its COMMIT finds the disk
full.
"""

import threading
from collections import Counter, deque
from time import monotonic

import attrs
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from pragmatic_ddd._redaction import redacted_text
from pragmatic_ddd.errors import (
    InboxUnavailableError,
    OutboxStoreError,
    PragmaticError,
    UnitOfWorkError,
)
from pragmatic_ddd_sqlalchemy.errors import (
    is_invalid_value,
    is_permanent,
    is_read_only,
    is_shutdown,
    is_storage_failure,
    with_notes,
)
from pragmatic_ddd_sqlalchemy.handler_transaction.transaction_watch import Step, TransactionWatch
from pragmatic_ddd_sqlalchemy.primitives.error_origins import is_from_other_code
from pragmatic_ddd_sqlalchemy.primitives.error_types import also_matching

_MAX_OUTAGES_PER_EVENT = 2
_MAX_TRACKED_OUTAGES = 10_000
# Without a failure for this long, even a connection from before the outage shows that it has ended.
_QUIET_SECONDS = 5.0


@attrs.frozen(eq=False)
class OutageClassifier:
    """Classifies the failed transactions of one inbox. Thread-safe."""

    # An event's key, once for each outage that began after its handler was called.
    _interrupted: deque[tuple[str, ...]] = attrs.field(
        factory=lambda: deque(maxlen=_MAX_TRACKED_OUTAGES), init=False
    )

    def is_outage(self, error: Exception, watch: TransactionWatch, key: tuple[str, ...]) -> bool:
        """Return whether the event with this key should wait instead of using an attempt."""
        cause = error if isinstance(error, DBAPIError) else error.__cause__
        if watch.step is Step.BIND:
            return False
        if watch.step is Step.CONNECT:  # async drivers and connectors raise any class
            is_rejection = isinstance(error, PragmaticError) or is_from_other_code(error)
            return isinstance(error, OutboxStoreError) or not is_rejection
        if watch.step in (Step.AFTER_BEGIN, Step.MARK):
            is_rejected = is_invalid_value if watch.step is Step.MARK else is_permanent
            return watch.is_lost or (isinstance(cause, DBAPIError) and not is_rejected(cause))
        if watch.step is Step.COMMIT and is_storage_failure(cause):
            return True  # the database may not have written the mark to its disk until now
        signs = is_shutdown, is_read_only, is_storage_failure
        is_likely = watch.is_lost or any(is_sign(cause) for is_sign in signs)
        if not is_likely or self._interrupted.count(key) >= _MAX_OUTAGES_PER_EVENT:
            return False
        self._interrupted.append(key)
        return True


@attrs.define(eq=False)
class FailedConnects:
    """Decides when lazy calls connect first, so that no outage keeps repeating their side effects.

    After a failure, all calls do, until one gets a writable connection that was opened since. An
    older one may have survived while the server refuses new ones, so it counts only after a quiet
    period. A flapping server ends and restarts this many times, so an event that has twice been
    left without a connection always connects first. Thread-safe.
    """

    _failed_at: float | None = attrs.field(default=None, init=False)
    # By an event's key, how often its handler has been called in vain. The oldest is forgotten.
    _wasted_calls: Counter[tuple[str, ...]] = attrs.field(factory=Counter, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def must_connect_first(self, key: tuple[str, ...]) -> bool:
        """Return whether the call for this event needs a connection before its handler runs."""
        wasted_calls = self._wasted_calls.get(key, 0)
        return self._failed_at is not None or wasted_calls >= _MAX_OUTAGES_PER_EVENT

    def note_failure(self, key: tuple[str, ...], *, has_called_handler: bool) -> None:
        """Note that the call for this event could not connect."""
        with self._lock:
            self._failed_at = monotonic()
            if has_called_handler:
                self._wasted_calls[key] += 1
            if len(self._wasted_calls) > _MAX_TRACKED_OUTAGES:
                del self._wasted_calls[next(iter(self._wasted_calls))]

    def note_writable(self, opened_at: float) -> None:
        """Note that a call has a writable connection, which was opened at that monotonic time."""
        with self._lock:
            failed_at = self._failed_at
            if failed_at is None:
                return
            if opened_at > failed_at or monotonic() - failed_at > _QUIET_SECONDS:
                self._failed_at = None


def unavailable(error: Exception) -> InboxUnavailableError:
    """Return the error for an outage. It also matches ``except`` clauses for a database error."""
    cause = error.orig if isinstance(error, DBAPIError) else error  # omits the parameters
    reason = str(cause) if isinstance(cause, PragmaticError) else f"{type(cause).__name__}: {cause}"
    reason = redacted_text(reason, error)
    if isinstance(error, DBAPIError):
        reason = with_notes(reason, error)
    message = f"the inbox cannot use its database: {reason}"
    is_matched = isinstance(error, SQLAlchemyError | OutboxStoreError | UnitOfWorkError | OSError)
    if not is_matched or isinstance(error, InboxUnavailableError):
        return InboxUnavailableError(message)
    # It is retryable even after an unknown commit outcome, which the inbox row reveals.
    return also_matching(InboxUnavailableError, message, error)
