"""Decides whether an inbox transaction failed because of the database or because of the event.

Until the handler is called, the event has contributed only its key. Every database error is then an
outage, including a missing table, a missing permission and a lock timeout, unless the key itself
is rejected. The exception is an ``after_begin`` listener, which may select the event's tenant.

Afterwards, the event may be the cause: its handler can outlast the server's idle timeout, fill a
temporary table, or crash the server. Such a failure is an outage only twice for the same event. In
a real outage, the next delivery does not get as far as the handler, or its COMMIT finds the disk
full.
"""

import math
from collections import deque
from time import monotonic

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
# Twice the longest delay of a retry in an outage, so that each failed retry extends it in time.
_CONNECT_FIRST_SECONDS = 60.0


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

    They do until no connect has failed for a while. A success proves nothing, because the pool may
    still have connections for some calls while the server refuses new ones. Thread-safe.
    """

    _failed_at: float = attrs.field(default=-math.inf, init=False)

    def must_connect_first(self) -> bool:
        """Return whether a call needs a connection before its handler runs."""
        return monotonic() - self._failed_at < _CONNECT_FIRST_SECONDS

    def note_failure(self) -> None:
        """Note that a call could not connect."""
        self._failed_at = monotonic()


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
