"""One attempt at claimed deliveries: decode, call the handler, and classify a failure.

::

    failure                                     result         uses an attempt
    pause_on, an outage                         retry          no
    RetryLater, an unknown event version        retry          no
    give_up_on, an invalid payload              dead letter    yes
    a refused commit, an early commit           dead letter    yes
    RetryLater(counted=True)                    retry policy   yes
    any other exception                         retry policy   yes
    any exception after the shutdown            retry          no
    no turn in the rate limit, a skip           none           no

The first line and an early commit apply to a whole batch. After any other failure, a batch is split
in halves until the failing event is alone. A timeout also makes later batches smaller.

A call counts as interrupted from its start, until it succeeds or fails by itself. So the next call
learns of every other end, even of one that leaves no result.

For events that were running during a crash, see ``isolation``.
"""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import datetime as dt
import functools
import logging
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import NamedTuple

import attrs

from pragmatic_ddd.application.durable import call_log
from pragmatic_ddd.application.durable.calls import UNDONE_COMMIT, Callback, HandlerCall
from pragmatic_ddd.application.durable.completions import SharedCompletions
from pragmatic_ddd.application.durable.config import Retry, RetryLater, is_postponement
from pragmatic_ddd.application.durable.handler_outages import HandlerOutages
from pragmatic_ddd.application.durable.isolation import MAX_ISOLATED_CRASHES, Isolation, is_poison
from pragmatic_ddd.application.durable.logged_tracebacks import LoggedTracebacks
from pragmatic_ddd.application.durable.subscribers import DurableHandler, DurableSubscriber
from pragmatic_ddd.application.durable.supervision import CallSupervisor, WorkerReplaced
from pragmatic_ddd.application.durable.throttle import Throttle
from pragmatic_ddd.application.event_origin import with_origin
from pragmatic_ddd.application.events.consumption import is_unplaced
from pragmatic_ddd.application.events.decoding_errors import is_invalid_event, outage_behind
from pragmatic_ddd.application.events.handler_errors import (
    as_failure,
    is_from_signal,
    release_frames,
)
from pragmatic_ddd.application.events.retries import error_line
from pragmatic_ddd.application.inbox.watermark import new_message_id
from pragmatic_ddd.application.message_context import DeliveryState, current_delivery
from pragmatic_ddd.application.metrics import report_throttling, report_timeout
from pragmatic_ddd.application.outbox.backoff import Backoff
from pragmatic_ddd.application.permanent_failures import failure_level, is_permanent_failure
from pragmatic_ddd.domain.callables import is_true
from pragmatic_ddd.domain.events import DomainEvent, is_default_job_key
from pragmatic_ddd.errors import (
    BroadcastSendError,
    BrokerUnavailableError,
    ClaimLostError,
    EventGapError,
    HandlerTimeoutError,
    InboxUnavailableError,
    OutboxStoreError,
    UnitOfWorkError,
    UnknownEventTypeError,
)
from pragmatic_ddd.ports.deliveries import (
    ClaimedDelivery,
    ClaimedQueue,
    DeliveryResult,
    DeliveryStatus,
    IDeliveryStore,
    describe_early_commit,
)
from pragmatic_ddd.ports.metrics import IEventMetrics
from pragmatic_ddd.ports.serialization import IEventSerializer

_logger = logging.getLogger(__name__)

_QUIET_CONFLICTS = 7  # attempts, which take up to two minutes with the default backoff
WAIT_BACKOFF = Backoff(base=dt.timedelta(milliseconds=500), cap=dt.timedelta(seconds=30))
_MIN_RETRY_LATER = dt.timedelta(milliseconds=10)
_MAX_PROBE_INTERVAL = dt.timedelta(minutes=1)
# An operator can skip the events of an older claim, which is not expected to start further calls.
_RECHECK_SECONDS = 0.25
# With an inbox, calls that have their turns could pile up in the wait for a connection.
_MAX_TURN_DELAY_SECONDS = 0.1
_MAX_LOST_TURNS = 3  # so that a busy pool cannot stall an event

_running: "contextvars.ContextVar[DeliveryProcessor | None]" = contextvars.ContextVar(
    "durable_processor", default=None
)


class Item(NamedTuple):
    """A delivery in a batch, which has each queue's next deliveries in order."""

    queue: ClaimedQueue
    delivery: ClaimedDelivery


class _NoTurnError(Exception):
    """The rate limit allows no call during this claim."""


def _delay_with_jitter(policy: Retry | Backoff, failures: int) -> dt.timedelta:
    return policy.delay(failures)


@attrs.frozen(eq=False, kw_only=True)
class DeliveryProcessor:
    """Handles batches, and notes the progress in their queues. Thread-safe.

    Attributes:
        store: The group's deliveries.
        serializer: Deserializes events.
        metrics: Counts calls and failures.
        on_failure: Called with each failed delivery, once its queue has the result.
        delay: Returns a policy's delay after a number of failures. By default, it has jitter.
        keeps_tracebacks: Whether the errors keep their frames after they have been reported.
        call_level: The level at which the calls that do not fail are logged.
        completions: Marks the deliveries of the handlers that have not done so themselves.
        outages: The handlers that cannot reach the database.
        supervisor: Runs and ends the calls.
        tracebacks: The tracebacks that need not be logged again.
        isolation: Keeps the events that may crash the process apart.
        stopped: Set once the shutdown no longer waits, although a handler may still run.
    """

    store: IDeliveryStore
    serializer: IEventSerializer
    metrics: IEventMetrics
    on_failure: Callable[[Item, Exception], None] = lambda *_: None
    delay: Callable[[Retry | Backoff, int], dt.timedelta] = _delay_with_jitter
    keeps_tracebacks: bool = False
    call_level: int = logging.DEBUG
    outages: HandlerOutages = attrs.field(factory=HandlerOutages, init=False)
    supervisor: CallSupervisor = attrs.field(factory=CallSupervisor, init=False)
    tracebacks: LoggedTracebacks = attrs.field(factory=LoggedTracebacks, init=False)
    stopped: threading.Event = attrs.field(factory=threading.Event, init=False)
    _throttles: dict[str, Throttle] = attrs.field(factory=dict, init=False)
    isolation: Isolation = attrs.field(init=False)
    completions: SharedCompletions = attrs.field(init=False)

    @completions.default
    def _new_completions(self) -> SharedCompletions:
        return SharedCompletions(self.store)

    @isolation.default
    def _new_isolation(self) -> Isolation:
        return Isolation(self.supervisor)

    @property
    def is_in_handler(self) -> bool:
        """Whether the caller is one of this processor's handlers."""
        return _running.get() is self

    def throttled_until(self, subscriber: str) -> float:
        """Return the monotonic time before which a subscriber's rate limit allows no call."""
        throttle = self._throttles.get(subscriber)
        return throttle.until if throttle else 0.0

    def process(
        self,
        subscriber: DurableSubscriber,
        batch: Sequence[Item],
        replace_worker: Callback = lambda: None,
    ) -> bool:
        """Handle a batch for one handler. Return whether the subscriber is paused or throttled.

        Raises:
            WorkerReplaced: The handler was abandoned, and ``replace_worker`` has been called.
        """
        first = batch[0]
        handler = subscriber.handlers[first.delivery.message.event_type]
        throttle = self.throttle_of(subscriber)
        if throttle is not None:
            batch = batch[: throttle.split_size]
        attempt = _Attempt(self, subscriber, handler, throttle, replace_worker)
        if is_poison(first.delivery):
            attempt.fail(first, RuntimeError(_CRASHES), _DEAD_LETTER)
        elif first.delivery.is_suspect:
            self._run_suspect(attempt, first)
        elif first.delivery.takeovers:
            attempt.record_start_and_run(first)
        else:
            attempt.run(batch)
        if attempt.is_throttled:
            return True
        if first.queue.is_probe and not attempt.has_called and attempt.pause is None:
            attempt.pause = _retrying(dt.timedelta())  # probe with the next event
        if attempt.pause is not None or first.queue.is_probe:
            self._set_probe(subscriber, attempt.pause, was_paused=first.queue.is_probe)
        return attempt.pause is not None

    def throttle_of(self, subscriber: DurableSubscriber) -> Throttle | None:
        """Return the state of a subscriber's rate limit, if it has one."""
        name = subscriber.name
        if subscriber.limiter is not None and name not in self._throttles:
            report = functools.partial(report_throttling, self.metrics, name)
            self._throttles.setdefault(
                name, Throttle(subscriber.limiter, subscriber.workers, report)
            )
        return self._throttles.get(name)

    def _run_suspect(self, attempt: "_Attempt", item: Item) -> None:
        with self.isolation.turn(attempt.subscriber, item.delivery) as has_turn:
            if has_turn:
                attempt.record_start_and_run(item)
                return
        busy = RuntimeError(
            "this event was running when its process crashed. Such events run one at a time, and "
            "it waits for another"
        )
        attempt.fail(item, busy, attempt.waiting(item.delivery))

    def _set_probe(
        self, subscriber: DurableSubscriber, pause: DeliveryResult | None, *, was_paused: bool
    ) -> None:
        name = subscriber.name
        try:
            subscriber.workers.blocking(lambda: self.store.set_probe(name, pause))
        except OutboxStoreError as error:  # the next event or probe repeats it
            _logger.log(
                failure_level(error),
                "subscriber %r could not be paused or resumed: %s",
                name,
                error,
            )
            return
        if pause is None:
            _logger.info("subscriber %r has resumed", name)
        elif not was_paused:
            _logger.warning("subscriber %r is paused until a probe succeeds: %s", name, pause.error)


@attrs.define(eq=False)
class _Attempt:
    """The handling of one batch."""

    processor: DeliveryProcessor
    subscriber: DurableSubscriber
    handler: DurableHandler
    throttle: Throttle | None
    replace_worker: Callback
    pause: DeliveryResult | None = None
    is_throttled: bool = False
    began_at: float = attrs.Factory(time.monotonic)
    has_called: bool = False
    called_at: float = 0.0
    saga_key: str | None = None

    def record_start_and_run(self, item: Item) -> None:
        mark = functools.partial(self.processor.store.mark_started, item.delivery)
        try:
            is_held = self.subscriber.workers.blocking(mark)
        except OutboxStoreError as error:
            result = self.waiting(item.delivery)
            self.fail(item, error, result)
            # The retries after an outage fail here, before the handler can.
            self.processor.outages.record(self.handler, self.began_at, result.retry_in)
            return
        queue = item.queue
        finished = item.queue.finished
        if not is_held:
            queue.deadline = 0.0
            return
        self.run([item])
        if queue.finished == finished and not (queue.result or queue.unmarked or queue.is_revoked):
            # The next claim would otherwise take the recorded start for a crash.
            unmark = functools.partial(self.processor.store.unmark_started, item.delivery)
            try:
                self.subscriber.workers.blocking(unmark)
            except OutboxStoreError as error:
                self.fail(item, error, self.waiting(item.delivery))

    def run(self, batch: Sequence[Item]) -> None:
        # Decoded for each call, because a failed one may have changed its events.
        events = self._decode(batch)
        if not events or self.pause is not None or self.is_throttled:
            return
        batch = list(events)
        started_at = time.monotonic()
        self.called_at = started_at
        call = HandlerCall(
            self.handler.timeout,
            may_repeat=self.throttle is None,
            subscriber=self.subscriber.name,
            uses_loop=self.handler.uses_loop,
        )
        first = batch[0].delivery
        was_interrupted = any(item.delivery.takeovers or item.queue.interrupted for item in batch)
        state = DeliveryState(first.topic, first.attempts + 1, was_interrupted)
        note_own_end = _begin_call(batch)
        try:
            is_marked = self._supervise(call, events, state)
        except _NoTurnError:
            note_own_end()
            self.is_throttled = True
            return
        except BaseException as raised:
            if isinstance(raised, WorkerReplaced):
                self._release_frames(raised)
                raise
            if is_from_signal(raised):
                raise
            error = as_failure(raised)
        else:
            if self.has_called:
                self.processor.outages.clear(self.handler)
                self.handler.batch_limit.record_success(len(batch), call.share_of_timeout())
            # A handler may have caught its cancellation, and returned with its work unfinished.
            if is_marked or call.interruption is None:
                self._finish(batch, is_marked=is_marked)
                note_own_end()
            return
        # Outside `except`, or later errors would chain to it.
        if not isinstance(call.interruption, ClaimLostError):
            self._after_failed_call(call, events, error, started_at, note_own_end)
        self._release_frames(error)

    def _log_call(self, batch: Sequence[Item], outcome: str) -> None:
        level = self.processor.call_level
        if call_log.logger.isEnabledFor(level):
            deliveries = [item.delivery for item in batch]
            seconds = time.monotonic() - self.called_at
            call_log.log_call(level, self.subscriber.name, deliveries, outcome, seconds)

    def _release_frames(self, error: BaseException) -> None:
        if not self.processor.keeps_tracebacks:
            release_frames(error)

    def _supervise(
        self, call: HandlerCall, events: dict[Item, DomainEvent], state: DeliveryState
    ) -> bool:
        supervisor = self.processor.supervisor
        function = functools.partial(self._call, call, events, state)
        queues = {item.queue for item in events}
        # A suspect's worker holds a lock, so it must not be abandoned with its handler.
        if self.handler.timeout or next(iter(events)).delivery.is_suspect:
            return supervisor.run_beside_worker(call, function, queues, self.subscriber)
        return supervisor.run_in_worker(call, function, queues, self.replace_worker)

    def _after_failed_call(
        self,
        call: HandlerCall,
        events: dict[Item, DomainEvent],
        error: Exception,
        started_at: float,
        note_own_end: Callback,
    ) -> None:
        if not (_is_cancellation(error) or self._is_outage_or_shutdown(error)):
            note_own_end()
        batch = list(events)
        if isinstance(error, HandlerTimeoutError):
            report_timeout(self.processor.metrics, self.subscriber.name)
            if len(batch) > 1:
                self._reduce_batch_size(len(batch))
                if call.is_committing:  # its halves could repeat committed events
                    error = ClaimLostError(f"the batch may have been committed: {error}")
        if self.handler.saga_key is not None:
            with contextlib.suppress(Exception):  # the call has then failed with the same error
                self.saga_key = str(self.handler.saga_key(events[batch[0]]))
        self._handle_failed_call(batch, error, call)
        if isinstance(error, InboxUnavailableError) and (result := batch[0].queue.result):
            self.processor.outages.record(self.handler, started_at, result.retry_in)
        else:
            self.processor.outages.clear(self.handler)

    def _handle_failed_call(
        self, batch: Sequence[Item], error: Exception, call: HandlerCall
    ) -> None:
        """Handle a failure, whose result also depends on what the handler did with its session."""
        is_committed_early = self._is_committed_early(call, error)
        if is_committed_early:
            failure = UnitOfWorkError(describe_early_commit(error_line(error)))
            failure.__cause__ = error
            for item in batch:
                self.fail(item, failure, attrs.evolve(_DEAD_LETTER, is_committed_early=True), call)
        elif call.commit_refusal is not None and len(batch) == 1:
            self.fail(batch[0], call.commit_refusal, _DEAD_LETTER, call)
        elif is_committed_early is None and len(batch) > 1:
            # Not split, because the halves' results would not have this call's marks.
            for item in batch:
                if item.queue.result is None:
                    self.fail(item, error, self.waiting(item.delivery), call)
        else:
            self._handle_failure(batch, error, call)

    def _is_committed_early(self, call: HandlerCall, error: Exception) -> bool | None:
        """Return whether a failed call's marks are stored, or ``None`` to let the release check."""
        if not call.open_marks:
            return False
        if isinstance(error, InboxUnavailableError) or self.processor.stopped.is_set():
            return None
        marked = [mark.delivery for mark in call.open_marks]
        check = functools.partial(self.processor.store.is_any_done, marked)
        try:
            return self.subscriber.workers.blocking(check)
        except OutboxStoreError as store_error:
            level = failure_level(store_error, otherwise=logging.DEBUG)
            _logger.log(level, "cannot check for an early commit: %s", store_error)
            return None

    def _reduce_batch_size(self, timed_out_size: int) -> None:
        self.handler.batch_limit.record_timeout(timed_out_size)
        _logger.warning(
            "subscriber %r: a batch of %d events has timed out, so this process reduces the batch "
            "size to %d for a while. If that recurs, lower batch_size or raise timeout",
            self.subscriber.name,
            timed_out_size,
            self.handler.batch_limit.size,
        )

    def fail(
        self, item: Item, error: Exception, result: DeliveryResult, call: HandlerCall | None = None
    ) -> None:
        frames = call_log.from_user_frame(error, call.stack.package if call else "")
        text = "".join(traceback.format_exception(type(error), error, frames))
        # A saga notes which event has failed, if that is not the delivered one.
        notes = getattr(error, "__notes__", ()) if self.saga_key else ()
        if not result.is_committed_early:
            notes = (*notes, *_commit_notes(call))
        marks = call.open_marks if call else ()
        item.queue.result = attrs.evolve(
            result,
            error="; ".join([_stored_error(error), *notes]),
            traceback=text,
            is_gap=isinstance(error, EventGapError),
            crashes=0 if self.has_called else item.delivery.crashes,
            is_cancelled=_is_cancellation(error),
            failed_at=time.monotonic(),
            saga_key=self.saga_key,
            open_marks=[mark for mark in marks if mark.delivery.queue_key == item.queue.key],
        )
        if not is_postponement(error):
            seconds = None if call is None else time.monotonic() - self.called_at
            self._report(item.delivery, error, frames, item.queue.result, seconds)
        elif call is not None:
            self._log_call([item], f"postponed it by {result.retry_in.total_seconds():.1f} s")
        self.processor.on_failure(item, error)

    def counted(self, delivery: ClaimedDelivery) -> DeliveryResult:
        """Return the result of a failure that uses an attempt."""
        attempts = delivery.attempts + 1
        if attempts >= self.handler.retry.attempts:
            return _DEAD_LETTER
        delay = self.processor.delay(self.handler.retry, attempts)
        return attrs.evolve(_retrying(delay), counted=True)

    def waiting(self, delivery: ClaimedDelivery) -> DeliveryResult:
        """Return the result of a failure that uses no attempt."""
        uncounted_failures = delivery.failures - delivery.attempts + 1
        return _retrying(self.processor.delay(WAIT_BACKOFF, uncounted_failures))

    def _decode(self, batch: Sequence[Item]) -> dict[Item, DomainEvent]:
        """Return the events of each queue up to its first failure."""
        events: dict[Item, DomainEvent] = {}
        next_index: dict[ClaimedQueue, int] = {}
        for item in batch:
            queue = item.queue
            message = item.delivery.message
            index = next_index.get(queue, queue.finished)
            if not queue.may_continue or queue.deliveries[index] is not item.delivery:
                continue
            try:
                event = self.processor.serializer.deserialize(
                    message.payload,
                    event_type=message.event_type,
                    event_version=message.event_version,
                )
                events[item] = with_origin(event, message)
                next_index[queue] = index + 1
            except Exception as error:  # noqa: BLE001  # recorded once it is first in its queue
                if index == queue.finished:
                    self._handle_decoding_failure(item, error)
                if self.pause is not None:
                    break
        return events

    def _handle_decoding_failure(self, item: Item, error: Exception) -> None:
        if isinstance(error, UnknownEventTypeError):
            self.fail(item, error, self.waiting(item.delivery))
        elif is_invalid_event(error):
            self.fail(item, error, _DEAD_LETTER)
        else:  # a custom serializer may need another service, as a handler does
            self._handle_failure([item], outage_behind(error) or error)

    def _call(
        self, call: HandlerCall, events: dict[Item, DomainEvent], state: DeliveryState
    ) -> bool:
        deliveries = [item.delivery for item in events]
        wanted = list(events.values())
        _running.set(self.processor)
        current_delivery.set(state)
        first = deliveries[0]
        # An earlier attempt may have moved a watermark without marking its delivery.
        new_message_id.set(None if first.failures or first.takeovers else first.message.message_id)
        if (condition := self.handler.condition) is not None:
            wanted = self.subscriber.workers.blocking(
                lambda: [
                    event for event in events.values() if is_true("condition", condition(event))
                ]
            )
        if wanted and self.throttle is not None:
            with call.paused():
                has_turn = self.throttle.wait_for_turn()
            if not has_turn or not all(item.queue.may_continue for item in events):
                raise _NoTurnError
            self.called_at = time.monotonic()
            self.throttle.split_size = None
            if deliveries[0].failures - deliveries[0].attempts < _MAX_LOST_TURNS:
                call.max_wait_before_handler = _MAX_TURN_DELAY_SECONDS
        call.check()
        self.has_called = bool(wanted)
        is_marked = bool(wanted) and self.handler.call(wanted, deliveries)
        if is_marked or call.interruption is None:
            for event in wanted:
                self.processor.metrics.consumed(event.event_type, self.subscriber.name)
        return is_marked

    def _finish(self, batch: Sequence[Item], *, is_marked: bool) -> None:
        """Mark deliveries before their successors start, so that a crash cannot reorder them."""
        deliveries = [item.delivery for item in batch]
        try:
            if not is_marked:
                self.processor.completions.complete(deliveries, self.subscriber.workers)
        except ClaimLostError as error:
            self._finish_late(batch, error)
        except OutboxStoreError as error:
            _logger.log(
                failure_level(error),
                "subscriber %r will record its result later: %s",
                self.subscriber.name,
                error,
            )
            for item in batch:
                item.queue.unmarked += 1
        else:
            for item in batch:
                item.queue.finished += 1
        if self.has_called and batch[0].queue.result is None:  # a lost claim is logged as a failure
            self._log_call(batch, "succeeded")

    def _finish_late(self, batch: Sequence[Item], error: ClaimLostError) -> None:
        """Keep the success of a call whose claim was taken over, where that can reorder nothing.

        Otherwise, a handler that always stalls the renewal of its lease would never finish.
        """
        independent = [
            item.delivery
            for item in batch
            if self.handler.is_independent(item.delivery.message) and not self.handler.has_inbox
        ]
        complete = functools.partial(self.processor.store.complete_late, independent)
        try:
            done = self.subscriber.workers.blocking(complete) if independent else ()
        except OutboxStoreError as store_error:  # the new owner handles them again
            level = failure_level(store_error, otherwise=logging.DEBUG)
            _logger.log(level, "cannot record a late success: %s", store_error)
            done = ()
        for item in batch:
            if item.queue.result is not None:
                continue
            if item.delivery in done:
                item.queue.finished += 1
            else:
                self.fail(item, error, self.waiting(item.delivery))

    def _handle_failure(
        self, batch: Sequence[Item], error: Exception, call: HandlerCall | None = None
    ) -> None:
        retry = self.handler.retry
        first = batch[0]
        if self._uncounted(first.delivery, error) is not None:
            for item in batch:
                if item.queue.result is None and (result := self._uncounted(item.delivery, error)):
                    self.fail(item, error, result, call)
        elif len(batch) > 1:
            is_expected = is_postponement(error) or isinstance(error, self.handler.conflicts)
            _logger.log(
                logging.DEBUG if is_expected else logging.WARNING,
                "subscriber %r: a batch of %d events failed, and is split (first event %s, %s): %s",
                self.subscriber.name,
                len(batch),
                first.delivery.message.message_id,
                call_log.describe_call(first.delivery, time.monotonic() - self.called_at),
                "; ".join([error_line(error), *_commit_notes(call)]),
            )
            self._release_frames(error)
            self._run_halves(batch)
        elif isinstance(error, RetryLater):
            self.fail(first, error, self._requested_retry(first.delivery, error), call)
        elif isinstance(error, retry.give_up_on) or is_unplaced(
            error, first.delivery.message.message_id
        ):
            self.fail(first, error, _DEAD_LETTER, call)
        else:
            self.fail(first, error, self.counted(first.delivery), call)

    def _requested_retry(self, delivery: ClaimedDelivery, request: RetryLater) -> DeliveryResult:
        if request.counted and delivery.attempts + 1 >= self.handler.retry.attempts:
            return _DEAD_LETTER
        delay = max(request.after, _MIN_RETRY_LATER)
        return attrs.evolve(_retrying(delay), counted=request.counted)

    def _run_halves(self, batch: Sequence[Item]) -> None:
        for half in (batch[: len(batch) // 2], batch[len(batch) // 2 :]):
            if len(half) > self.handler.batch_limit.size:  # that size has timed out meanwhile
                self._run_halves(half)
                continue
            if self.throttle is not None and not self.is_throttled:
                self.throttle.split_size = len(half)
            if self._is_still_wanted(half):
                self.run(half)

    def _is_still_wanted(self, batch: Sequence[Item]) -> bool:
        if self.processor.stopped.is_set():
            return False
        if time.monotonic() - self.began_at < _RECHECK_SECONDS:
            return True
        check = functools.partial(
            self.processor.store.is_any_skipped, [item.delivery for item in batch]
        )
        try:
            return not self.subscriber.workers.blocking(check)
        except OutboxStoreError as error:  # the next claim gets these events again
            level = failure_level(error, otherwise=logging.DEBUG)
            _logger.log(level, "cannot check for skipped events: %s", error)
            return False

    def _uncounted(self, delivery: ClaimedDelivery, error: Exception) -> DeliveryResult | None:
        """Return the result of an error that is not the event's fault, and note a pause."""
        retry = self.handler.retry
        if isinstance(error, RetryLater):
            return None
        if self._is_outage_or_shutdown(error):
            return self.waiting(delivery)
        if not retry.pauses(error):
            return None
        pause = _retrying(min(retry.first_delay, _MAX_PROBE_INTERVAL))
        self.pause = attrs.evolve(pause, error=error_line(error))
        return _retrying(
            min(self.processor.delay(retry, delivery.failures + 1), _MAX_PROBE_INTERVAL)
        )

    def _is_outage_or_shutdown(self, error: Exception) -> bool:
        cause = error.__cause__ if isinstance(error, BroadcastSendError) else error
        if isinstance(cause, InboxUnavailableError | BrokerUnavailableError | ClaimLostError):
            return True
        return self.processor.stopped.is_set()  # its loop or its clients may have been closed

    def _report(
        self,
        delivery: ClaimedDelivery,
        error: Exception,
        frames: TracebackType | None,
        result: DeliveryResult,
        seconds: float | None,
    ) -> None:
        message = delivery.message
        name = self.subscriber.name
        is_dead = result.status is DeliveryStatus.FAILED
        self.processor.metrics.consume_failed(message.event_type, name, final=is_dead)
        is_first = not (delivery.attempts if result.counted else delivery.failures)
        retry_level = logging.WARNING
        if result.counted and isinstance(error, self.handler.conflicts):
            # A correct subscriber loses some races, so only a lasting conflict needs attention.
            is_first = delivery.attempts == _QUIET_CONFLICTS
            if delivery.attempts < _QUIET_CONFLICTS:
                retry_level = logging.INFO
        is_replaceable = is_dead and not is_poison(delivery)
        if is_replaceable and self.handler.is_cron_tick(message):
            outcome = "dead-lettered it; the next tick replaces it"
        elif is_dead and self.handler.is_independent(message):
            outcome = "dead-lettered it; it needs a replay or skip"
        elif is_replaceable and self.handler.latest_only:
            outcome = "dead-lettered it; a later event of the same type supersedes it"
        elif is_dead:
            outcome = "dead-lettered it; later events of its aggregate wait for a replay or skip"
        else:
            outcome = f"will retry in {result.retry_in.total_seconds():.1f} s"
        used = f"attempt {delivery.attempts + 1} of {self.handler.retry.attempts}"
        used = used if result.counted else "no attempt used"
        earlier_event = None
        if is_first and not is_dead:
            earlier_event = self.processor.tracebacks.earlier_event(
                name, error, result.traceback or "", message.message_id
            )
        has_traceback = is_dead or (is_first and earlier_event is None)
        # Without using attempts, it would never be reported as a dead letter.
        is_stuck = not result.counted and is_permanent_failure(error)
        _logger.log(
            logging.ERROR if is_dead or is_stuck else retry_level,
            "event %s (%s%s): subscriber %r failed and %s (%s): %s%s",
            message.message_id,
            message.event_type,
            "" if is_default_job_key(message.aggregate_id) else f" of {message.aggregate_id!r}",
            name,
            outcome,
            call_log.describe_call(delivery, seconds, used),
            result.error,
            f" (same traceback as event {earlier_event})" if earlier_event else "",
            exc_info=(type(error), error, frames) if has_traceback else None,
        )


_DEAD_LETTER = DeliveryResult(status=DeliveryStatus.FAILED, counted=True)
_CRASHES = (
    f"the process crashed or lost its lease {MAX_ISOLATED_CRASHES + 2} times while handling this "
    f"event, {MAX_ISOLATED_CRASHES} of them in isolation: look for a native crash, a lack of "
    "memory, a blocked event loop, or code that holds the GIL for longer than durable.lease"
)


def _begin_call(batch: Sequence[Item]) -> Callback:
    """Count a call as interrupted, and return a function that undoes this for that call only."""
    counts = Counter(item.queue for item in batch)
    earlier_ends = {queue: queue.interrupted_end for queue in counts}
    for queue, count in counts.items():
        queue.interrupted_end = max(queue.interrupted_end, queue.finished + count)

    def note_own_end() -> None:
        for queue, end in earlier_ends.items():
            queue.interrupted_end = end

    return note_own_end


def _stored_error(error: Exception) -> str:
    """Begin only an uncounted ``RetryLater`` with the prefix by which readers recognize it."""
    prefix = f"{RetryLater.__name__}:"  # A stored format: see ADR 0040.
    line = error_line(error)
    if isinstance(error, RetryLater) and error.counted:
        cause = f", after {error_line(error.__cause__)}" if error.__cause__ else ""
        return f"RetryLater(counted=True): {line.removeprefix(prefix).lstrip()}{cause}"
    if isinstance(error, RetryLater) and not line.startswith(prefix):
        return f"{prefix} {line}"
    return line


def _is_cancellation(error: Exception) -> bool:
    """``as_failure`` wraps asyncio's error, which is also the cause of its ``TimeoutError``."""
    is_wrapped = type(error) is RuntimeError and isinstance(error.__cause__, asyncio.CancelledError)
    return is_wrapped or isinstance(error, concurrent.futures.CancelledError)


def _commit_notes(call: HandlerCall | None) -> list[str]:
    return [UNDONE_COMMIT] if call is not None and call.has_savepoint_commit else []


def _retrying(delay: dt.timedelta) -> DeliveryResult:
    return DeliveryResult(status=DeliveryStatus.RETRYING, retry_in=delay)
