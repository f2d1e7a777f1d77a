"""One attempt at claimed deliveries. ``_Attempt.run`` lists its steps.

Each step returns an ``Outcome``. ``failure_policy`` has the table of failures, and ``isolation``
explains how the events that were running during a crash are called.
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
from collections.abc import Callable, Sequence
from typing import TypeAlias

import attrs

from pragmatic_ddd.application.durable import call_log
from pragmatic_ddd.application.durable.calls import UNDONE_COMMIT, Callback, HandlerCall
from pragmatic_ddd.application.durable.completions import SharedCompletions
from pragmatic_ddd.application.durable.config import Retry, RetryLater, is_postponement
from pragmatic_ddd.application.durable.failure_policy import (
    DEAD_LETTER,
    Delay,
    FailurePolicy,
    retrying,
)
from pragmatic_ddd.application.durable.handler_outages import HandlerOutages
from pragmatic_ddd.application.durable.isolation import MAX_ISOLATED_CRASHES, Isolation, is_poison
from pragmatic_ddd.application.durable.logged_tracebacks import LoggedTracebacks
from pragmatic_ddd.application.durable.outcomes import (
    Failure,
    Item,
    Outcome,
    count_as_interrupted,
    first_of_each_queue,
)
from pragmatic_ddd.application.durable.subscribers import DurableHandler, DurableSubscriber
from pragmatic_ddd.application.durable.supervision import CallSupervisor, WorkerReplaced
from pragmatic_ddd.application.durable.throttle import Throttle
from pragmatic_ddd.application.event_origin import with_origin
from pragmatic_ddd.application.events.decoding_errors import is_invalid_event, outage_behind
from pragmatic_ddd.application.events.handler_errors import (
    as_failure,
    is_from_signal,
    release_frames,
)
from pragmatic_ddd.application.events.retries import error_line
from pragmatic_ddd.application.inbox.watermark import new_message_id
from pragmatic_ddd.application.log_fields import delivery_fields
from pragmatic_ddd.application.message_context import DeliveryState, current_delivery
from pragmatic_ddd.application.metrics import report_throttling, report_timeout
from pragmatic_ddd.application.outbox.backoff import Backoff
from pragmatic_ddd.application.permanent_failures import failure_level
from pragmatic_ddd.domain.callables import is_true
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.errors import (
    ClaimLostError,
    EventGapError,
    HandlerTimeoutError,
    InboxUnavailableError,
    OutboxStoreError,
    UnitOfWorkError,
    UnknownEventTypeError,
)
from pragmatic_ddd.ports.deliveries import (
    ClaimedQueue,
    DeliveryResult,
    DeliveryStatus,
    IDeliveryStore,
    describe_early_commit,
)
from pragmatic_ddd.ports.metrics import IEventMetrics
from pragmatic_ddd.ports.serialization import IEventSerializer

_logger = logging.getLogger(__name__)

_Events: TypeAlias = dict[Item, DomainEvent]

# An operator can skip the events of an older claim, which is not expected to start further calls.
_RECHECK_SECONDS = 0.25
# With an inbox, calls that have their turns could pile up in the wait for a connection.
_MAX_TURN_DELAY_SECONDS = 0.1
_MAX_LOST_TURNS = 3  # so that a busy pool cannot stall an event

_running: "contextvars.ContextVar[DeliveryProcessor | None]" = contextvars.ContextVar(
    "durable_processor", default=None
)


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
        wait_ended: Set while a shutdown or an exit no longer waits for running handlers.
    """

    store: IDeliveryStore
    serializer: IEventSerializer
    metrics: IEventMetrics
    on_failure: Callable[[Item, Exception], None] = lambda *_: None
    delay: Delay = _delay_with_jitter
    keeps_tracebacks: bool = False
    call_level: int = logging.DEBUG
    outages: HandlerOutages = attrs.field(factory=HandlerOutages, init=False)
    supervisor: CallSupervisor = attrs.field(factory=CallSupervisor, init=False)
    tracebacks: LoggedTracebacks = attrs.field(factory=LoggedTracebacks, init=False)
    wait_ended: threading.Event = attrs.field(factory=threading.Event, init=False)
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
        policy = FailurePolicy(handler.retry, self.delay, self.wait_ended)
        attempt = _Attempt(self, subscriber, handler, policy, throttle, replace_worker)
        if is_poison(first.delivery):
            attempt.reject_poison(first)
        elif first.delivery.is_suspect:
            attempt.run_in_isolation(first)
        elif first.delivery.takeovers:
            attempt.record_start_and_run(first)
        else:
            attempt.run(batch)
        if attempt.is_throttled:
            return True
        if first.queue.is_probe and not attempt.has_called and attempt.pause is None:
            attempt.pause = retrying(dt.timedelta())  # probe with the next event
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
    """The handling of one batch, which takes several calls if the batch is split.

    Attributes:
        pause: The next probe, once an error has paused the subscriber.
        is_throttled: Whether the rate limit allows no more calls.
        has_called: Whether the latest call has reached the handler.
        called_at: When it began, after any wait for the rate limit.
        saga_key: The saga instance for which it has failed.
    """

    processor: DeliveryProcessor
    subscriber: DurableSubscriber
    handler: DurableHandler
    policy: FailurePolicy
    throttle: Throttle | None
    replace_worker: Callback
    pause: DeliveryResult | None = None
    is_throttled: bool = False
    began_at: float = attrs.Factory(time.monotonic)
    has_called: bool = False
    called_at: float = 0.0
    saga_key: str | None = None

    def run(self, batch: Sequence[Item]) -> None:
        """Decode the events, call the handler, classify the result, and apply it."""
        # Decoded for each call, because a failed one may have changed its events.
        events, undecodable = self._decode(batch)
        self._apply(undecodable)
        if not events or self.pause is not None or self.is_throttled:
            return

        started_at = time.monotonic()
        self.called_at = started_at
        call = self._new_call()
        state = _state_of(list(events))
        earlier_ends = count_as_interrupted(events)
        result = self._supervise(call, events, state)

        was_interrupted = self._was_interrupted(call, result)
        if isinstance(result, Exception):
            outcome = self._after_error(call, events, result)
        else:
            outcome = self._after_return(call, list(events), is_marked=result)
        if not was_interrupted:
            outcome = attrs.evolve(outcome, previous_interrupted_ends=earlier_ends)
        self._apply(outcome)

        if isinstance(result, Exception):
            self._track_outage(call, result, outcome, started_at)
            self._release_frames(result)
        elif self.has_called and next(iter(events)) in (*outcome.finished, *outcome.unmarked):
            self._log_call(list(events), "succeeded")
        if outcome.to_split:
            self._run_halves(outcome.to_split)

    def record_start_and_run(self, item: Item) -> None:
        """Run an event that was interrupted before, so that a crash during this call is counted."""
        store = self.processor.store
        queue = item.queue
        try:
            is_held = self.subscriber.workers.blocking(lambda: store.mark_started(item.delivery))
        except OutboxStoreError as error:
            failure = self._uncounted_failure(item, error)
            self._apply(Outcome(failures=[failure]))
            # The retries after an outage fail here, before the handler can.
            self.processor.outages.record(self.handler, self.began_at, failure.result.retry_in)
            return
        if not is_held:
            self._apply(Outcome(lost=[item]))
            return
        finished = queue.finished
        self.run([item])
        if queue.finished == finished and not (queue.result or queue.unmarked or queue.is_revoked):
            # The call has left no result, as when the rate limit had no turn for it. The next
            # claim would find a recorded start without an end, and take it for a crash.
            try:
                self.subscriber.workers.blocking(lambda: store.unmark_started(item.delivery))
            except OutboxStoreError as error:
                self._apply(Outcome(failures=[self._uncounted_failure(item, error)]))

    def run_in_isolation(self, item: Item) -> None:
        """Run an event that may crash the process, unless another such event is running."""
        with self.processor.isolation.turn(self.subscriber, item.delivery) as has_turn:
            if has_turn:
                self.record_start_and_run(item)
                return
        busy = RuntimeError(
            "this event was running when its process crashed. Such events run one at a time, and "
            "it waits for another"
        )
        self._apply(Outcome(failures=[self._uncounted_failure(item, busy)]))

    def reject_poison(self, item: Item) -> None:
        """Dead-letter an event that has crashed the process in every isolated call."""
        self._apply(Outcome(failures=[self._failure(item, RuntimeError(_CRASHES), DEAD_LETTER)]))

    def _decode(self, batch: Sequence[Item]) -> tuple[_Events, Outcome]:
        """Return the events of each queue up to its first failure, and those failures."""
        events: _Events = {}
        failures: list[Failure] = []
        pause = self.pause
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
                    outcome = self._after_decoding_error(item, error)
                    failures += outcome.failures
                    pause = outcome.pause or pause
                if pause is not None:
                    break
        return events, Outcome(failures=failures, pause=pause)

    def _after_decoding_error(self, item: Item, error: Exception) -> Outcome:
        if isinstance(error, UnknownEventTypeError):
            return Outcome(failures=[self._uncounted_failure(item, error)])
        if is_invalid_event(error):
            return Outcome(failures=[self._failure(item, error, DEAD_LETTER)])
        # A custom serializer may need another service, as a handler does.
        return self._classify([item], outage_behind(error) or error, None)

    def _new_call(self) -> HandlerCall:
        return HandlerCall(
            self.handler.timeout,
            may_repeat=self.throttle is None,
            subscriber=self.subscriber.name,
            uses_loop=self.handler.uses_loop,
            on_connection_refused=functools.partial(
                self.processor.outages.record_refusal, self.handler
            ),
        )

    def _supervise(
        self, call: HandlerCall, events: _Events, state: DeliveryState
    ) -> bool | Exception:
        """Return the call's error, or else whether its transaction has marked the deliveries."""
        supervisor = self.processor.supervisor
        function = functools.partial(self._call, call, events, state)
        queues = {item.queue for item in events}
        try:
            # A suspect's worker holds a lock, so it must not be abandoned with its handler.
            if self.handler.timeout or next(iter(events)).delivery.is_suspect:
                return supervisor.run_in_separate_worker(call, function, queues, self.subscriber)
            return supervisor.run_in_worker(call, function, queues, self.replace_worker)
        except WorkerReplaced as replaced:
            self._release_frames(replaced)
            raise
        except BaseException as raised:
            if is_from_signal(raised):
                raise
            return as_failure(raised)

    def _call(self, call: HandlerCall, events: _Events, state: DeliveryState) -> bool:
        """Check the condition, wait for the rate limit, and call the handler."""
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
        return bool(is_marked)

    def _was_interrupted(self, call: HandlerCall, result: bool | Exception) -> bool:  # noqa: FBT001
        """Return whether a call has neither succeeded nor failed by itself.

        A timeout is the call's own failure, unless the shutdown has stopped waiting.
        """
        if isinstance(result, _NoTurnError):
            return False
        if not isinstance(result, Exception):
            return not result and call.interruption is not None
        is_skipped = isinstance(call.interruption, ClaimLostError)
        return is_skipped or _is_cancellation(result) or self.policy.is_outage_or_shutdown(result)

    def _after_return(
        self, call: HandlerCall, batch: Sequence[Item], *, is_marked: bool
    ) -> Outcome:
        if self.has_called:
            self.processor.outages.clear(self.handler)
            self.handler.batch_limit.record_success(len(batch), call.clock.share_of_timeout())
        # An operator's skip has cancelled an async handler, which has caught the cancellation and
        # returned. Its work may be unfinished, so the delivery must not become DONE.
        if not is_marked and call.interruption is not None:
            return Outcome()
        return self._finish(batch, is_marked=is_marked)

    def _finish(self, batch: Sequence[Item], *, is_marked: bool) -> Outcome:
        """Mark deliveries before their successors start, so that a crash cannot reorder them."""
        if is_marked:
            return Outcome(finished=batch)
        deliveries = [item.delivery for item in batch]
        try:
            self.processor.completions.complete(deliveries, self.subscriber.workers)
        except ClaimLostError as error:
            return self._finish_late(batch, error)
        except OutboxStoreError as error:
            _logger.log(
                failure_level(error),
                "subscriber %r will record its result later: %s",
                self.subscriber.name,
                error,
                extra=delivery_fields(deliveries[0], self.subscriber.name),
            )
            return Outcome(unmarked=batch)
        return Outcome(finished=batch)

    def _finish_late(self, batch: Sequence[Item], error: ClaimLostError) -> Outcome:
        """Keep the success of a call whose claim was taken over, where that can reorder nothing.

        A handler that holds the GIL for longer than the lease stalls its renewal, so another
        process takes the queue and does the same. Without this, no call would ever finish.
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
        finished = []
        failures: dict[ClaimedQueue, Failure] = {}
        for item in batch:
            if item.queue in failures:
                continue
            if item.delivery in done:
                finished.append(item)
            else:
                failures[item.queue] = self._uncounted_failure(item, error)
        return Outcome(finished=finished, failures=list(failures.values()))

    def _after_error(self, call: HandlerCall, events: _Events, error: Exception) -> Outcome:
        """Classify a failed call, by its error and by what it did with its session."""
        if isinstance(error, _NoTurnError):
            return Outcome(is_throttled=True)
        if isinstance(call.interruption, ClaimLostError):  # the operator's skip stores the result
            return Outcome()
        batch = list(events)
        if isinstance(error, HandlerTimeoutError):
            error = self._after_timeout(call, len(batch), error)
        if self.handler.saga_key is not None:
            with contextlib.suppress(Exception):  # the call has then failed with the same error
                self.saga_key = str(self.handler.saga_key(events[batch[0]]))
        is_committed_early = self._is_committed_early(call, error)
        if is_committed_early:
            early = UnitOfWorkError(describe_early_commit(error_line(error)))
            early.__cause__ = error
            result = attrs.evolve(DEAD_LETTER, is_committed_early=True)
            return Outcome(failures=[self._failure(item, early, result, call) for item in batch])
        if call.commit_refusal is not None and len(batch) == 1:
            refusal = self._failure(batch[0], call.commit_refusal, DEAD_LETTER, call)
            return Outcome(failures=[refusal])
        if is_committed_early is None and len(batch) > 1:
            # Not split, because the halves' results would not have this call's marks.
            firsts = first_of_each_queue(batch)
            return Outcome(failures=[self._uncounted_failure(item, error, call) for item in firsts])
        return self._classify(batch, error, call)

    def _after_timeout(self, call: HandlerCall, size: int, error: Exception) -> Exception:
        """Make later batches smaller, and return the error by which the call is classified."""
        report_timeout(self.processor.metrics, self.subscriber.name)
        if size == 1:
            return error
        self.handler.batch_limit.record_timeout(size)
        _logger.warning(
            "subscriber %r: a batch of %d events has timed out, so this process reduces the batch "
            "size to %d for a while. If that recurs, lower batch_size or raise timeout",
            self.subscriber.name,
            size,
            self.handler.batch_limit.size,
        )
        # The timeout came while COMMIT was on its way, so the server may still apply it. Halves
        # that started now would repeat those events. The next claim shows whether they are DONE.
        if call.is_committing:
            return ClaimLostError(f"the batch may have been committed: {error}")
        return error

    def _is_committed_early(self, call: HandlerCall, error: Exception) -> bool | None:
        """Return whether a failed call's marks are stored, or ``None`` to let the release check."""
        if not call.open_marks:
            return False
        if isinstance(error, InboxUnavailableError) or self.processor.wait_ended.is_set():
            return None
        marked = [mark.delivery for mark in call.open_marks]
        check = functools.partial(self.processor.store.is_any_done, marked)
        try:
            return self.subscriber.workers.blocking(check)
        except OutboxStoreError as store_error:
            level = failure_level(store_error, otherwise=logging.DEBUG)
            _logger.log(level, "cannot check for an early commit: %s", store_error)
            return None

    def _classify(
        self, batch: Sequence[Item], error: Exception, call: HandlerCall | None
    ) -> Outcome:
        """Apply the table in ``failure_policy``."""
        firsts = first_of_each_queue(batch)
        if not isinstance(error, RetryLater):
            if self.policy.is_outage_or_shutdown(error):
                return Outcome(
                    failures=[self._uncounted_failure(item, error, call) for item in firsts]
                )
            if self.handler.retry.pauses(error):
                failures = [
                    self._failure(item, error, self.policy.during_pause(item.delivery), call)
                    for item in firsts
                ]
                return Outcome(failures=failures, pause=self.policy.pause(error))
        if len(batch) > 1:
            self._log_split(batch, error, call)
            return Outcome(to_split=batch)
        result = self.policy.own_failure(batch[0].delivery, error)
        return Outcome(failures=[self._failure(batch[0], error, result, call)])

    def _uncounted_failure(
        self, item: Item, error: Exception, call: HandlerCall | None = None
    ) -> Failure:
        return self._failure(item, error, self.policy.waiting(item.delivery), call)

    def _failure(
        self, item: Item, error: Exception, result: DeliveryResult, call: HandlerCall | None = None
    ) -> Failure:
        """Add the details that are stored with a result."""
        package = call.stack.package if call else ""
        frames = call_log.from_user_frame(error, package)
        # A saga notes which event has failed, if that is not the delivered one.
        notes = getattr(error, "__notes__", ()) if self.saga_key else ()
        if not result.is_committed_early:
            notes = (*notes, *_commit_notes(call))
        marks = call.open_marks if call else ()
        result = attrs.evolve(
            result,
            error="; ".join([_stored_error(error), *notes]),
            traceback="".join(traceback.format_exception(type(error), error, frames)),
            is_gap=isinstance(error, EventGapError),
            crashes=0 if self.has_called else item.delivery.crashes,
            is_cancelled=_is_cancellation(error),
            failed_at=time.monotonic(),
            saga_key=self.saga_key,
            open_marks=[mark for mark in marks if mark.delivery.queue_key == item.queue.key],
        )
        seconds = None if call is None else time.monotonic() - self.called_at
        return Failure(
            item=item, error=error, result=result, handler_package=package, seconds=seconds
        )

    def _apply(self, outcome: Outcome) -> None:
        """Change the queues, and report the failures."""
        outcome.apply_to_queues()
        self.pause = outcome.pause or self.pause
        self.is_throttled |= outcome.is_throttled
        for failure in outcome.failures:
            self._report(failure)
            self.processor.on_failure(failure.item, failure.error)
        for failure in outcome.failures:  # only now, because a batch's failures share their error
            self._release_frames(failure.error)

    def _report(self, failure: Failure) -> None:
        name = self.subscriber.name
        if not is_postponement(failure.error):
            event_type = failure.item.delivery.message.event_type
            is_dead = failure.result.status is DeliveryStatus.FAILED
            self.processor.metrics.consume_failed(event_type, name, final=is_dead)
            call_log.log_failure(name, self.handler, failure, self.processor.tracebacks)
        elif failure.seconds is not None:
            delay = failure.result.retry_in.total_seconds()
            self._log_call([failure.item], f"postponed it by {delay:.1f} s")

    def _track_outage(
        self, call: HandlerCall, error: Exception, outcome: Outcome, started_at: float
    ) -> None:
        """Tell the health check whether this handler can reach the database."""
        if outcome.is_throttled or isinstance(call.interruption, ClaimLostError):
            return
        if isinstance(error, InboxUnavailableError) and outcome.failures:
            retry_in = outcome.failures[0].result.retry_in
            self.processor.outages.record(self.handler, started_at, retry_in)
        else:
            self.processor.outages.clear(self.handler)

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
        if self.processor.wait_ended.is_set():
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

    def _log_call(self, batch: Sequence[Item], outcome: str) -> None:
        level = self.processor.call_level
        if call_log.logger.isEnabledFor(level):
            deliveries = [item.delivery for item in batch]
            seconds = time.monotonic() - self.called_at
            call_log.log_call(level, self.subscriber.name, deliveries, outcome, seconds)

    def _log_split(self, batch: Sequence[Item], error: Exception, call: HandlerCall | None) -> None:
        first = batch[0].delivery
        is_expected = is_postponement(error) or isinstance(error, self.handler.conflicts)
        _logger.log(
            logging.DEBUG if is_expected else logging.WARNING,
            "subscriber %r: a batch of %d events failed, and is split (first event %s, %s): %s",
            self.subscriber.name,
            len(batch),
            first.message.message_id,
            call_log.describe_call(first, time.monotonic() - self.called_at),
            "; ".join([error_line(error), *_commit_notes(call)]),
            extra=delivery_fields(first, self.subscriber.name),
        )

    def _release_frames(self, error: BaseException) -> None:
        if not self.processor.keeps_tracebacks:
            release_frames(error)


_CRASHES = (
    f"the process crashed or lost its lease {MAX_ISOLATED_CRASHES + 2} times while handling this "
    f"event, {MAX_ISOLATED_CRASHES} of them in isolation: look for a native crash, a lack of "
    "memory, a blocked event loop, or code that holds the GIL for longer than durable.lease"
)


def _state_of(batch: Sequence[Item]) -> DeliveryState:
    """Return what ``MessageContext`` shows. Call it before this call counts as interrupted."""
    first = batch[0].delivery
    was_interrupted = any(item.delivery.takeovers or item.queue.interrupted for item in batch)
    return DeliveryState(first.topic, first.attempts + 1, was_interrupted)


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
