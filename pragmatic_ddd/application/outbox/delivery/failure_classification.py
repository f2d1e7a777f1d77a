"""What becomes of a message by what the event manager answers: sent, tried again, or dead.

What this process knows of its broker: whether a failure is the event's fault or an outage.

An outage is nobody's fault: it burns no attempts, is logged once, and slows the sending down to
one probe now and then. When the broker is back the relay takes batches of 1, 2, 4, … again.

A partial outage uses no attempts either, but delays only the aggregates that it affects.
"""

import datetime as dt
import logging
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable

import attrs

from pragmatic_ddd.application.outbox.backoff import Backoff
from pragmatic_ddd.application.outbox.delivery.results import Settlement
from pragmatic_ddd.application.process import reset_in_child
from pragmatic_ddd.application.threads import in_main_thread
from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventUnconfirmedError,
    PartitionUnavailableError,
    PragmaticError,
)
from pragmatic_ddd.ports.events import Receipt
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, Delivered, FailedTry

_logger = logging.getLogger(__name__)

_NOTHING = dt.timedelta()
_UNCONFIRMED_IN_A_ROW = 3
_REMEMBERED_TRIES = 10_000
_PARTITION_WARNING_INTERVAL_SECONDS = 30.0
_PROBES = Backoff(base=dt.timedelta(seconds=1), cap=dt.timedelta(seconds=30))


@attrs.define(eq=False)
class BrokerHealth:
    """Shared by the eager publisher and the relay of one process. Safe to use from any thread.

    Attributes:
        monotonic: Seconds on a clock that never steps back.
        setbacks: How often an outage began or a probe failed: a batch that sees it change stops.
        partition_failures: How many sends have failed because of a partial outage.
    """

    monotonic: Callable[[], float] = time.monotonic
    setbacks: int = attrs.field(default=0, init=False)
    partition_failures: int = attrs.field(default=0, init=False)
    _next_partition_warning: float = attrs.field(default=-math.inf, init=False)
    _lock: threading.Lock = attrs.field(init=False)
    _confirmations: int = attrs.field(default=0, init=False)
    _tries: "OrderedDict[str, int]" = attrs.field(factory=OrderedDict, init=False)
    _unconfirmed_in_a_row: int = attrs.field(default=0, init=False)
    _failed_probes: int = attrs.field(default=0, init=False)
    _next_probe: float | None = attrs.field(default=None, init=False)
    _is_probing: bool = attrs.field(default=False, init=False)
    _ramp: int | None = attrs.field(default=None, init=False)

    def __attrs_post_init__(self) -> None:
        self._renew_lock()
        reset_in_child(self._renew_lock)

    def _renew_lock(self) -> None:
        self._lock = threading.Lock()

    @property
    def is_away(self) -> bool:
        """Whether the broker is taken to be out of reach."""
        return self._next_probe is not None

    @property
    def probe_in(self) -> dt.timedelta:
        """Time until the next probe may be sent; zero when nothing hinders a send."""
        next_probe = self._next_probe
        if next_probe is None:
            return _NOTHING
        return dt.timedelta(seconds=max(0.0, next_probe - self.monotonic()))

    def allowance(self, limit: int) -> int:
        """Return how many messages a batch may have now: none, one probe, a ramp, or ``limit``."""
        if self._next_probe is None and self._ramp is None:  # as nearly always: no lock for that
            return limit
        with self._lock:
            if self._next_probe is None:
                return limit if self._ramp is None else min(self._ramp, limit)
            if self.monotonic() < self._next_probe:
                return 0
            # Taken: nobody else probes until this one has failed or its time is over.
            self._is_probing = True
            self._next_probe = self.monotonic() + _PROBES.cap.total_seconds()
            return 1

    def give_back_probe(self) -> None:
        """Note that a probe, if this was one, has said nothing of the broker: the next may go."""
        with self._lock:
            if self._is_probing:
                self._is_probing = False
                self._next_probe = self.monotonic()

    def confirmed(self) -> None:
        """Note that the broker confirmed a message."""
        with self._lock:
            was_away = self._next_probe is not None
            self._confirmations += 1
            self._unconfirmed_in_a_row = 0
            self._failed_probes = 0
            if was_away:
                self._ramp = 1  # first: who reads without the lock would take a full batch
            self._next_probe = None
            self._is_probing = False
        if was_away:
            _logger.info("the broker confirms again: sending goes on")

    def batch_went_well(self, limit: int) -> None:
        """Note that the broker coped with a batch: the next may be twice as large."""
        with self._lock:
            if self._ramp is not None:
                self._ramp *= 2
                if self._ramp >= limit:
                    self._ramp = None

    def failed(self, message_id: str, error: BaseException) -> bool:
        """Note a failed send and return whether it counts as an attempt of that message.

        A broker that is away counts none. Where the client cannot tell, a failure counts only
        if the broker confirmed another message since the previous try of this one.
        """
        if isinstance(error, PartitionUnavailableError):
            self._note_partial_outage(message_id, error)
            return False
        if isinstance(error, BrokerUnavailableError):
            self._set_back(error, sure=True)
            return False
        if not isinstance(error, EventUnconfirmedError):
            self.give_back_probe()
            return True
        with self._lock:
            previous = self._tries.pop(message_id, None)
            self._tries[message_id] = self._confirmations
            while len(self._tries) > _REMEMBERED_TRIES:
                self._tries.popitem(last=False)
            counts = previous is not None and self._confirmations > previous
        self._set_back(error, sure=False)
        return counts

    def _note_partial_outage(self, message_id: str, error: PartitionUnavailableError) -> None:
        self.give_back_probe()
        with self._lock:
            self.partition_failures += 1
            # Confirmations from the other brokers are not evidence against this message.
            self._tries.pop(message_id, None)
            now = self.monotonic()
            if now < self._next_partition_warning:
                return
            self._next_partition_warning = now + _PARTITION_WARNING_INTERVAL_SECONDS
        _logger.warning("partial broker outage, affected aggregates wait in the outbox: %s", error)

    def _set_back(self, error: BaseException, *, sure: bool) -> None:
        with self._lock:
            self._unconfirmed_in_a_row += 1
            is_away = self._next_probe is not None
            if not (sure or is_away or self._unconfirmed_in_a_row >= _UNCONFIRMED_IN_A_ROW):
                return
            if is_away and not self._is_probing:
                return  # sent before the outage was noticed: it says nothing new
            self._is_probing = False
            self._failed_probes += 1
            pause = _PROBES.delay(self._failed_probes)
            self._next_probe = self.monotonic() + pause.total_seconds()
            self._ramp = None
            self.setbacks += 1  # last: who has seen it reads the rest as it is now
        if not is_away:
            _logger.warning("cannot send, messages wait in the outbox: %s", error)


# As for probes in a full outage: aggregates resume soon after their broker does.
_PARTIAL_OUTAGE_BACKOFF_CAP = dt.timedelta(seconds=30)


@attrs.frozen(kw_only=True)
class Answers:
    """Notes them. Safe to use from many threads, for different outcomes.

    Attributes:
        health: What is known of the broker.
        backoff: When a failed message is tried again.
        max_attempts: Counted tries after which a message is dead.
        metrics: What is counted.
        path: Who is sending.
    """

    health: BrokerHealth
    backoff: Backoff
    max_attempts: int
    metrics: IEventMetrics
    path: PublishPath

    def bury_spent(self, claimed: ClaimedMessage, outcome: Settlement) -> bool:
        """Note that a message is dead whose lease has run out too often; say whether it is."""
        if claimed.taken_over and claimed.attempts >= self.max_attempts:
            error = f"its lease ran out in {claimed.attempts} attempts: its process died or hung"
            outcome.dead.append(FailedTry(claimed=claimed, error=error, counted=False))
            self.health.give_back_probe()
            return True
        return False

    def note(self, claimed: ClaimedMessage, answer: object, outcome: Settlement) -> bool:
        """Note a receipt, or an error, and return whether the message was confirmed.

        Anything but a receipt is no confirmation.
        """
        if isinstance(answer, Receipt):
            outcome.sent.append(Delivered(claimed=claimed, receipt=answer.text))
            self.health.confirmed()
            return True
        if not isinstance(answer, BaseException):
            message = claimed.message
            reason = f"the event manager returned {answer!r} instead of a receipt"
            answer = EventPublishError(message.message_id, message.event_type, reason)
        if isinstance(answer, PragmaticError):
            counted = self._note_failure(claimed, answer, outcome, final=not answer.retryable)
            self._log_failure(claimed, answer, outcome, counted=counted)
        else:
            _logger.error(
                "message %s: unexpected error", claimed.message.message_id, exc_info=answer
            )
            self._note_failure(claimed, answer, outcome, final=False)
        return False

    def put_off(self, claimed: ClaimedMessage, error: Exception) -> FailedTry:
        """Have the aggregate wait for a backoff: given back untried, it would be due at once."""
        return FailedTry(
            claimed=claimed,
            error=_text_of(error),
            counted=False,
            retry_in=self.backoff.delay(claimed.failures + 1),
        )

    def _note_failure(
        self, claimed: ClaimedMessage, error: BaseException, outcome: Settlement, *, final: bool
    ) -> bool:
        """Note the failure, and return whether it counts as an attempt."""
        message = claimed.message
        counted = final or self.health.failed(message.message_id, error)
        backoff = self.backoff
        if isinstance(error, PartitionUnavailableError):
            backoff = attrs.evolve(backoff, cap=min(backoff.cap, _PARTIAL_OUTAGE_BACKOFF_CAP))
        failed = FailedTry(
            claimed=claimed,
            error=_text_of(error),
            counted=counted,
            retry_in=backoff.delay(claimed.failures + 1),
        )
        if final or (counted and claimed.attempts + 1 >= self.max_attempts):
            outcome.dead.append(failed)
        else:
            outcome.failed.append(failed)
        self.metrics.publish_failed(message.event_type, self.path, counted=counted)
        return counted

    def _log_failure(
        self, claimed: ClaimedMessage, error: Exception, outcome: Settlement, *, counted: bool
    ) -> None:
        """Log what nobody else does: a dead letter is logged as such, an outage once."""
        is_dead = outcome.dead and outcome.dead[-1].claimed is claimed
        is_outage = self.health.is_away or isinstance(error, PartitionUnavailableError)
        if is_dead or (is_outage and not counted):
            return
        message = claimed.message
        _logger.warning(
            "message %s (%s) of %s %s failed%s, %d of %d attempts are used up: %s",
            message.message_id,
            message.event_type,
            message.aggregate_type,
            message.aggregate_id,
            "" if counted else " (not counted)",
            claimed.attempts + counted,
            self.max_attempts,
            _text_of(error),
        )


def is_user_interrupt(error: BaseException) -> bool:
    """Say whether it is Ctrl-C, and not code that raises what Ctrl-C would."""
    return isinstance(error, KeyboardInterrupt) and in_main_thread()


def _text_of(error: BaseException) -> str:
    """Return kind and text of an error, also of one that cannot say what it is."""
    try:
        return f"{type(error).__name__}: {error}"
    except Exception as another:  # noqa: BLE001  # code of whoever made the error
        return f"{type(error).__name__}, whose text raises {type(another).__name__}"
