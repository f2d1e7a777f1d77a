"""Decides whether an inbox transaction failed because of the database or because of the event.

Until the handler is called, the event has contributed only its key. Every database error is then an
outage, including a missing table, a missing permission and a lock timeout, unless the key itself
is rejected. The exception is an ``after_begin`` listener, which may select the event's tenant.

Afterwards, the event may be the cause: its handler can outlast the server's idle timeout, or crash
the server. A lost connection is then an outage only twice for the same event. In a real outage, the
next delivery does not get as far as the handler.
"""

from collections import deque

import attrs
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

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
)
from pragmatic_ddd_sqlalchemy.inbox.transaction_watch import Step, TransactionWatch
from pragmatic_ddd_sqlalchemy.primitives.error_types import also_matching

_MAX_OUTAGES_PER_EVENT = 2
_MAX_TRACKED_OUTAGES = 10_000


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
            return isinstance(error, OutboxStoreError) or not isinstance(error, PragmaticError)
        if watch.step in (Step.AFTER_BEGIN, Step.MARK):
            is_rejected = is_invalid_value if watch.step is Step.MARK else is_permanent
            return watch.is_lost or (isinstance(cause, DBAPIError) and not is_rejected(cause))
        if is_storage_failure(cause):
            return True
        is_likely = watch.is_lost or is_shutdown(cause) or is_read_only(cause)
        if not is_likely or self._interrupted.count(key) >= _MAX_OUTAGES_PER_EVENT:
            return False
        self._interrupted.append(key)
        return True


def unavailable(error: Exception) -> InboxUnavailableError:
    """Return the error for an outage. It also matches ``except`` clauses for a database error."""
    cause = error.orig if isinstance(error, DBAPIError) else error  # omits the parameters
    reason = str(cause) if isinstance(cause, PragmaticError) else f"{type(cause).__name__}: {cause}"
    message = f"the inbox cannot use its database: {reason}"
    is_matched = isinstance(error, SQLAlchemyError | OutboxStoreError | UnitOfWorkError | OSError)
    if not is_matched or isinstance(error, InboxUnavailableError):
        return InboxUnavailableError(message)
    # It is retryable even after an unknown commit outcome, which the inbox row reveals.
    return also_matching(InboxUnavailableError, message, error)
