"""Classifies a failed send as an outage, a retry or a dead letter.

=============================  ================================================================
Error                          Treatment
=============================  ================================================================
``BrokerUnavailableError``     Outage: uses no attempt, and suspends sending.
``PartitionUnavailableError``  Partial outage: uses no attempt, and delays only this aggregate.
``EventUnconfirmedError``      Uses an attempt only if the broker is confirming other messages.
                               Three in a row are treated as an outage.
not ``retryable``              Dead-lettered immediately.
anything else                  Uses an attempt; dead-lettered after ``max_attempts``.
=============================  ================================================================

``ResultClassifier`` decides the result of each message. It asks ``BrokerHealth``, which tracks
outages across messages, whether a failure uses an attempt.
"""

import datetime as dt
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.background.backoff import Backoff, attempts_in_a_day
from pragmatic_ddd.application.background.periodic import Reminder
from pragmatic_ddd.application.background.process import reset_in_child
from pragmatic_ddd.application.background.threads import in_main_thread
from pragmatic_ddd.application.logs.log_fields import message_fields
from pragmatic_ddd.application.logs.log_lines import error_text
from pragmatic_ddd.application.logs.permanent_failures import needs_reminder
from pragmatic_ddd.application.metrics import record_metric
from pragmatic_ddd.application.outbox.sending.results import BatchResults
from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventUnconfirmedError,
    InboxUnavailableError,
    PartitionUnavailableError,
    PragmaticError,
)
from pragmatic_ddd.ports.events import Receipt
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, Delivered, FailedTry

_logger = get_logger(__name__)

_ZERO = dt.timedelta()
_UNCONFIRMED_OUTAGE_THRESHOLD = 3
_MAX_TRACKED_MESSAGES = 10_000
_PARTITION_WARNING_INTERVAL_SECONDS = 30.0
_PROBE_BACKOFF = Backoff(base=dt.timedelta(seconds=1), cap=dt.timedelta(seconds=30))
# The same cap as for probes, so that aggregates resume soon after their broker recovers.
_PARTIAL_OUTAGE_BACKOFF_CAP = dt.timedelta(seconds=30)
# The default where each attempt does harm: it crashes a process, or calls the in-process
# subscribers again that have already succeeded.
_HARMFUL_ATTEMPTS = 10


@attrs.define(eq=False)
class BrokerHealth:
    """A circuit breaker that detects broker outages. Thread-safe.

    An outage is logged once and uses no attempts. While it lasts, only an occasional single
    message is sent, as a probe. After a probe succeeds, the relay ramps up with batches of 1, 2,
    4, … messages. Share one instance between the eager publisher and the relay of a process.

    Attributes:
        monotonic: A monotonic clock, in seconds.
        trip_count: The number of outages and failed probes. A batch stops sending when it changes.
        partition_failures: How many sends have failed because of a partial outage.
    """

    monotonic: Callable[[], float] = time.monotonic
    trip_count: int = attrs.field(default=0, init=False)
    partition_failures: int = attrs.field(default=0, init=False)
    _next_partition_warning: float = attrs.field(default=-math.inf, init=False)
    _lock: threading.Lock = attrs.field(init=False)
    _confirmations: int = attrs.field(default=0, init=False)
    _confirmations_at_last_try: OrderedDict[str, int] = attrs.field(factory=OrderedDict, init=False)
    _unconfirmed_in_a_row: int = attrs.field(default=0, init=False)
    _failed_probes: int = attrs.field(default=0, init=False)
    _next_probe: float | None = attrs.field(default=None, init=False)
    _is_probing: bool = attrs.field(default=False, init=False)
    _ramp: int | None = attrs.field(default=None, init=False)
    _is_database_outage: bool = attrs.field(default=False, init=False)
    _reminder: Reminder = attrs.field(factory=Reminder, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._renew_lock()
        reset_in_child(self._renew_lock)

    def _renew_lock(self) -> None:
        self._lock = threading.Lock()

    @property
    def is_unavailable(self) -> bool:
        """Whether the broker is considered unavailable."""
        return self._next_probe is not None

    @property
    def probe_in(self) -> dt.timedelta:
        """The time until the next probe may be sent, or zero if sending is allowed now."""
        next_probe = self._next_probe
        if next_probe is None:
            return _ZERO
        return dt.timedelta(seconds=max(0.0, next_probe - self.monotonic()))

    def acquire_permits(self, limit: int) -> int:
        """Return how many messages may be sent now.

        This is normally ``limit``, and less while ramping up. During an outage it is 0, or 1 for
        the one caller that is to send the next probe.
        """
        if self._next_probe is None and self._ramp is None:  # the common case needs no lock
            return limit
        with self._lock:
            if self._next_probe is None:
                return limit if self._ramp is None else min(self._ramp, limit)
            if self.monotonic() < self._next_probe:
                return 0
            # Allow no other probe until this one has finished or timed out.
            self._is_probing = True
            self._next_probe = self.monotonic() + _PROBE_BACKOFF.cap.total_seconds()
            return 1

    def release_probe(self) -> None:
        """Release an unused or inconclusive probe, if any, so that the next can be sent now."""
        with self._lock:
            if self._is_probing:
                self._is_probing = False
                self._next_probe = self.monotonic()

    def confirmed(self) -> None:
        """Record that the broker confirmed a message, which ends an outage."""
        with self._lock:
            was_down = self._next_probe is not None
            self._confirmations += 1
            self._unconfirmed_in_a_row = 0
            self._failed_probes = 0
            if was_down:
                self._ramp = 1  # set first, or a lock-free reader could take a full batch
            self._next_probe = None
            self._is_probing = False
        if was_down:
            _logger.info("the outage is over; sending resumes")

    def batch_went_well(self, limit: int) -> None:
        """Record a successful batch, which doubles the batch size while ramping up."""
        with self._lock:
            if self._ramp is not None:
                self._ramp *= 2
                if self._ramp >= limit:
                    self._ramp = None

    def failed(self, message_id: str, error: BaseException) -> bool:
        """Record a failed send and return whether it counts as an attempt for that message.

        A failure caused by an outage never counts. An unconfirmed send has an unknown cause, so
        it counts only if the broker has confirmed another message since this one was last tried.
        """
        is_outage = isinstance(error, PartitionUnavailableError | BrokerUnavailableError)
        if is_outage and needs_reminder(error, self._reminder):
            _logger.error("messages wait in the outbox until this error is fixed: %s", error)
        if isinstance(error, PartitionUnavailableError):
            self._record_partial_outage(message_id, error)
            return False
        if isinstance(error, BrokerUnavailableError):
            self._record_outage(error, certain=True)
            return False
        if not isinstance(error, EventUnconfirmedError):
            self.release_probe()
            return True
        with self._lock:
            previous = self._confirmations_at_last_try.pop(message_id, None)
            self._confirmations_at_last_try[message_id] = self._confirmations
            while len(self._confirmations_at_last_try) > _MAX_TRACKED_MESSAGES:
                self._confirmations_at_last_try.popitem(last=False)
            counts = previous is not None and self._confirmations > previous
        self._record_outage(error, certain=False)
        return counts

    def _record_partial_outage(self, message_id: str, error: PartitionUnavailableError) -> None:
        self.release_probe()
        with self._lock:
            self.partition_failures += 1
            # Confirmations from the other brokers are not evidence against this message.
            self._confirmations_at_last_try.pop(message_id, None)
            now = self.monotonic()
            if now < self._next_partition_warning:
                return
            self._next_partition_warning = now + _PARTITION_WARNING_INTERVAL_SECONDS
        _logger.warning("partial outage, affected aggregates wait in the outbox: %s", error)

    def _record_outage(self, error: BaseException, *, certain: bool) -> None:
        with self._lock:
            self._unconfirmed_in_a_row += 1
            self._is_database_outage = isinstance(error.__cause__, InboxUnavailableError)
            is_unavailable = self._next_probe is not None
            if not (
                certain
                or is_unavailable
                or self._unconfirmed_in_a_row >= _UNCONFIRMED_OUTAGE_THRESHOLD
            ):
                return
            if is_unavailable and not self._is_probing:
                return  # this send began before the outage was detected
            self._is_probing = False
            self._failed_probes += 1
            delay = _PROBE_BACKOFF.delay(self._failed_probes)
            self._next_probe = self.monotonic() + delay.total_seconds()
            self._ramp = None
            self.trip_count += 1  # set last, so that a lock-free reader also sees the new state
        if not is_unavailable:
            _logger.warning("cannot send, messages wait in the outbox: %s", error)


@attrs.frozen(kw_only=True)
class ResultClassifier:
    """Turns each response from the event manager into a result: sent, retry or dead letter.

    Thread-safe as long as each thread passes its own ``BatchResults``.

    Attributes:
        health: Decides whether a failure counts as an attempt.
        backoff: The retry schedule.
        max_attempts: The number of counted attempts after which a message is dead-lettered, or
            ``None`` for the default, which depends on the failure.
        metrics: Counts failed sends.
        path: Identifies the eager path or the relay in logs and metrics.
    """

    health: BrokerHealth
    backoff: Backoff
    max_attempts: int | None
    metrics: IEventMetrics
    path: PublishPath

    def dead_letter_if_exhausted(self, claimed: ClaimedMessage, outcome: BatchResults) -> bool:
        """Dead-letter a message if expired leases used up its attempts; return whether they did."""
        if claimed.taken_over and self._has_expired_too_often(claimed):
            error = f"lease expired after {claimed.attempts} attempts: the sender crashed or hung"
            outcome.dead.append(FailedTry(claimed=claimed, error=error, counted=False))
            self.health.release_probe()
            return True
        return False

    def classify(self, claimed: ClaimedMessage, response: object, outcome: BatchResults) -> bool:
        """Add the result of a send to ``outcome`` and return whether it was confirmed.

        Only a ``Receipt`` confirms a message. Any other response is a failure.
        """
        if isinstance(response, Receipt):
            outcome.sent.append(Delivered(claimed=claimed, receipt=response.text))
            self.health.confirmed()
            return True
        if not isinstance(response, BaseException):
            message = claimed.message
            reason = f"the event manager returned {short_repr(response)} instead of a receipt"
            response = EventPublishError(message.message_id, message.event_type, reason)
        if isinstance(response, PragmaticError):
            counted = self._add_failure(claimed, response, outcome, final=not response.retryable)
            self._log_failure(claimed, response, outcome, counted=counted)
        else:
            _logger.error(
                "message %s: unexpected error",
                claimed.message.message_id,
                exc_info=response,
                extra=message_fields(claimed.message, attempt=claimed.attempts + 1),
            )
            self._add_failure(claimed, response, outcome, final=False)
        return False

    def accept_local_job(self, claimed: ClaimedMessage, outcome: BatchResults) -> None:
        """Add a job that needs no confirmation. It shows nothing about the broker's health."""
        outcome.sent.append(Delivered(claimed=claimed, receipt=STORED_RECEIPT))
        if self.health.is_unavailable:
            self.health.release_probe()

    def postpone(self, claimed: ClaimedMessage, error: Exception) -> FailedTry:
        """Return an uncounted failure with a backoff; a released message would be due at once."""
        return FailedTry(
            claimed=claimed,
            error=_describe(error),
            counted=False,
            retry_in=self.backoff.delay(claimed.failures + 1),
        )

    def _has_expired_too_often(self, claimed: ClaimedMessage) -> bool:
        if self.max_attempts is not None:
            return claimed.attempts >= self.max_attempts
        # An expired lease is an attempt without a failure, so at least this many have expired.
        expired_leases = claimed.attempts - claimed.failures
        is_exhausted = claimed.attempts >= attempts_in_a_day(self.backoff)
        return is_exhausted or expired_leases >= _HARMFUL_ATTEMPTS

    def _attempts_for(self, error: BaseException) -> int:
        if self.max_attempts is not None:
            return self.max_attempts
        if isinstance(error, EventPublishError) and error.is_in_process:
            return _HARMFUL_ATTEMPTS
        return attempts_in_a_day(self.backoff)

    def _add_failure(
        self, claimed: ClaimedMessage, error: BaseException, outcome: BatchResults, *, final: bool
    ) -> bool:
        """Add a retry or a dead letter, and return whether it counts as an attempt."""
        message = claimed.message
        counted = final or self.health.failed(message.message_id, error)
        backoff = self.backoff
        if isinstance(error, PartitionUnavailableError):
            backoff = attrs.evolve(backoff, cap=min(backoff.cap, _PARTIAL_OUTAGE_BACKOFF_CAP))
        failed = FailedTry(
            claimed=claimed,
            error=_describe(error),
            counted=counted,
            retry_in=backoff.delay(claimed.failures + 1),
        )
        if final or (counted and claimed.attempts + 1 >= self._attempts_for(error)):
            outcome.dead.append(failed)
        else:
            outcome.failed.append(failed)
        record_metric(self.metrics.publish_failed, message.event_type, self.path, counted=counted)
        return counted

    def _log_failure(
        self, claimed: ClaimedMessage, error: Exception, outcome: BatchResults, *, counted: bool
    ) -> None:
        """Log a retry. Dead letters are logged when written, and outages by ``BrokerHealth``."""
        is_dead = outcome.dead and outcome.dead[-1].claimed is claimed
        is_outage = self.health.is_unavailable or isinstance(error, PartitionUnavailableError)
        if is_dead or (is_outage and not counted):
            return
        message = claimed.message
        _logger.warning(
            "message %s (%s) of %s %s failed%s, %d of %d attempts used: %s",
            message.message_id,
            message.event_type,
            message.aggregate_type,
            message.aggregate_id,
            "" if counted else " (not counted)",
            claimed.attempts + counted,
            self._attempts_for(error),
            _describe(error),
            # The cause of this class is the error of an in-process subscriber, if any.
            exc_info=error.__cause__ if type(error) is EventPublishError else None,
            extra=message_fields(message, attempt=claimed.attempts + 1),
        )


def describe_outage(health: BrokerHealth) -> str:
    """Name what is unavailable. Without a broker, a send stores the event in the database."""
    is_database = health._is_database_outage  # noqa: SLF001  # the class is public
    return "the database is unavailable" if is_database else "the broker is unavailable"


def is_user_interrupt(error: BaseException) -> bool:
    """Return whether the error can be a real Ctrl-C, which only the main thread receives."""
    return isinstance(error, KeyboardInterrupt) and in_main_thread()


def _describe(error: BaseException) -> str:
    """Return the type and message of an error, even if its ``__str__`` raises."""
    try:
        return f"{type(error).__name__}: {error_text(error)}"
    except Exception as another:  # noqa: BLE001  # __str__ is third-party code
        return f"{type(error).__name__}, whose text raises {type(another).__name__}"
