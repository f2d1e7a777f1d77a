"""Decides what a failure means for the deliveries of an attempt; see ``failure_policy``."""

import collections
import contextlib
import functools
import logging
import time
import traceback
from collections.abc import Sequence

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._plain_text import escape_controls
from pragmatic_ddd._redaction import redacted_error
from pragmatic_ddd.application.durable import call_log
from pragmatic_ddd.application.durable.call_results import EarlyCommit, Failed
from pragmatic_ddd.application.durable.config import RetryLater, is_postponement, retry_request_of
from pragmatic_ddd.application.durable.failure_policy import DEAD_LETTER, is_repeated, is_same_class
from pragmatic_ddd.application.durable.handler_caller import (
    DecodedBatch,
    HandlerCaller,
    is_cancellation,
)
from pragmatic_ddd.application.durable.isolation import MAX_ISOLATED_CRASHES
from pragmatic_ddd.application.durable.outcomes import (
    Failure,
    Item,
    StepOutcome,
    first_of_each_queue,
)
from pragmatic_ddd.application.durable.transaction_record import UNDONE_COMMIT
from pragmatic_ddd.application.events.decoding_errors import is_invalid_event, outage_behind
from pragmatic_ddd.application.events.retries import error_line
from pragmatic_ddd.application.logs.log_fields import delivery_fields
from pragmatic_ddd.application.logs.permanent_failures import failure_level
from pragmatic_ddd.errors import (
    ClaimLostError,
    HandlerTimeoutError,
    OutboxStoreError,
    UnitOfWorkError,
    UnknownEventTypeError,
)
from pragmatic_ddd.ports.deliveries import ClaimedQueue, DeliveryResult, describe_early_commit

# The documented logger for failed calls.
_logger = get_logger("pragmatic_ddd.application.durable.processing")

_DEFAULT_TIMEOUT = (
    "that is the default timeout, which is not retried because the call may have worked: check its "
    "effects before a replay, and set timeout= if it needs longer"
)
_STILL_RUNNING = (
    "the call could not be stopped, so a retry, a replay and later events of its aggregate wait "
    "until it returns or its process ends"
)
_CRASHES = (
    f"the process crashed or lost its lease {MAX_ISOLATED_CRASHES + 2} times while handling this "
    f"event, {MAX_ISOLATED_CRASHES} of them in isolation: look for a native crash, a lack of "
    "memory, a blocked event loop, or code that holds the GIL for longer than durable.lease"
)


@attrs.define(eq=False, kw_only=True)
class FailureOutcomes:
    """The outcomes of one step of an attempt. It changes no queue.

    Attributes:
        caller: The subscriber, its handler and that handler's policy.
        recovered_from: For each subscriber, the previous error of its latest successful event.
        has_called: Whether the attempt's latest call has reached the handler.
        saga_key: The saga instance for which that call has failed.
    """

    caller: HandlerCaller
    recovered_from: dict[str, str]
    has_called: bool
    saga_key: str | None = attrs.field(default=None, init=False)

    def of_call(self, events: DecodedBatch, call: Failed) -> StepOutcome:
        """Return the outcome of a call that has raised an error, or has timed out."""
        handler = self.caller.handler
        batch = list(events)
        if handler.saga_key is not None:
            with contextlib.suppress(Exception):  # the call has then failed with the same error
                self.saga_key = str(handler.saga_key(events[batch[0]]))
        if call.early_commit is EarlyCommit.YES:
            return self._reject_early_commit(batch, call)
        if len(batch) == 1 and (refusal := call.transaction.commit_refusal):
            return StepOutcome(failures=[self._failure(batch[0], refusal, DEAD_LETTER, call)])
        if isinstance(call.error, HandlerTimeoutError) and handler.has_default_timeout:
            return self._reject_overdue(batch, call)
        if call.early_commit is EarlyCommit.UNKNOWN and len(batch) > 1:
            # Not split, because the halves' results would not have this call's marks.
            return self._retry_uncounted(batch, call.error, call)
        return self._follow_policy(batch, call.error, call)

    def of_mark_error(
        self, batch: Sequence[Item], error: ClaimLostError | OutboxStoreError
    ) -> StepOutcome:
        """Return the outcome of a successful call whose deliveries could not be marked as DONE."""
        if isinstance(error, ClaimLostError):
            return self._mark_done_late(batch, error)
        name = self.caller.subscriber.name
        _logger.log(
            failure_level(error),
            "subscriber %r will record its result later: %s",
            name,
            error,
            extra=delivery_fields(batch[0].delivery, name),
        )
        return StepOutcome(unmarked=batch)

    def of_poison(self, item: Item) -> StepOutcome:
        """Dead-letter an event that has crashed the process in every isolated call."""
        return StepOutcome(failures=[self._failure(item, RuntimeError(_CRASHES), DEAD_LETTER)])

    def of_decoding_error(self, item: Item, error: Exception) -> StepOutcome:
        """Return the outcome for an event that the serializer has rejected."""
        if isinstance(error, UnknownEventTypeError):
            return StepOutcome(failures=[self.uncounted_failure(item, error)])
        if is_invalid_event(error):
            return StepOutcome(failures=[self._failure(item, error, DEAD_LETTER)])
        # A custom serializer may need another service, as a handler does.
        return self._follow_policy([item], outage_behind(error) or error, None)

    def _mark_done_late(self, batch: Sequence[Item], error: ClaimLostError) -> StepOutcome:
        """Keep the success of a call whose claim was taken over, where that can reorder nothing.

        A handler that holds the GIL for longer than the lease stalls its renewal, so another
        process takes the queue and does the same. Without this, no call would ever finish.
        """
        independent = [
            item.delivery
            for item in batch
            if self.caller.handler.is_independent(item.delivery.message)
        ]
        complete = functools.partial(self.caller.store.complete_late, independent)
        try:
            done = self.caller.subscriber.workers.blocking(complete) if independent else ()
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
                failures[item.queue] = self.uncounted_failure(item, error)
        return StepOutcome(finished=finished, failures=list(failures.values()))

    def _reject_early_commit(self, batch: Sequence[Item], call: Failed) -> StepOutcome:
        error = UnitOfWorkError(describe_early_commit(error_line(call.error)))
        error.__cause__ = call.error
        result = attrs.evolve(DEAD_LETTER, is_committed_early=True)
        return StepOutcome(failures=[self._failure(item, error, result, call) for item in batch])

    def _reject_overdue(self, batch: Sequence[Item], call: Failed) -> StepOutcome:
        """Repeat no event of a call that has exceeded the default timeout: it may have worked."""
        counts = collections.Counter(item.queue for item in batch)
        failures = []
        for item in batch:
            result = attrs.evolve(DEAD_LETTER, overdue_count=counts[item.queue])
            failures.append(self._failure(item, call.error, result, call))
        return StepOutcome(failures=failures)

    def _retry_uncounted(
        self, batch: Sequence[Item], error: Exception, call: Failed | None
    ) -> StepOutcome:
        firsts = first_of_each_queue(batch)
        return StepOutcome(failures=[self.uncounted_failure(item, error, call) for item in firsts])

    def _follow_policy(
        self, batch: Sequence[Item], error: Exception, call: Failed | None
    ) -> StepOutcome:
        """Apply the table in ``failure_policy``."""
        error = retry_request_of(error) or error
        # Such a call has caused the shutdown. Without a count, it would stop every later process.
        blocks_loop = call is not None and call.is_still_running and self.caller.handler.uses_loop
        if not isinstance(error, RetryLater):
            if not blocks_loop and self.caller.policy.is_outage_or_shutdown(error):
                return self._retry_uncounted(batch, error, call)
            if self.caller.policy.pauses(error):
                return self._follow_pause_on(batch, error, call)
        if call is not None and len(batch) > 1:
            return self._split(batch, error, call)
        result = self.caller.policy.own_failure(batch[0].delivery, error)
        return StepOutcome(failures=[self._failure(batch[0], error, result, call)])

    def _follow_pause_on(
        self, batch: Sequence[Item], error: Exception, call: Failed | None
    ) -> StepOutcome:
        """Pause the subscriber, unless the error may come from an event that always fails."""
        is_new = not any(is_repeated(item.delivery, error) for item in batch)
        # A recovery starts only one pause, because another process may see the next success.
        is_relapse = is_same_class(self.recovered_from.pop(self.caller.subscriber.name, ""), error)
        pauses = batch[0].queue.is_probe or is_new or is_relapse
        if not pauses and call is not None and len(batch) > 1:
            # No probe will separate that event from the others.
            return self._split(batch, error, call)
        failures = [
            self._failure(item, error, self.caller.policy.during_pause(item.delivery), call)
            for item in first_of_each_queue(batch)
        ]
        return StepOutcome(
            failures=failures, pause=self.caller.policy.pause(error) if pauses else None
        )

    def _split(self, batch: Sequence[Item], error: Exception, call: Failed) -> StepOutcome:
        if call.is_still_running:  # the halves would run concurrently with it
            return self._retry_uncounted(batch, error, call)
        self._log_split(batch, error, call)
        return StepOutcome(to_split=batch)

    def uncounted_failure(
        self, item: Item, error: Exception, call: Failed | None = None
    ) -> Failure:
        """Return a failure that is retried without using an attempt."""
        return self._failure(item, error, self.caller.policy.waiting(item.delivery), call)

    def _failure(
        self, item: Item, error: Exception, result: DeliveryResult, call: Failed | None = None
    ) -> Failure:
        """Add the details that are stored with a result."""
        package = call.handler_package if call else ""
        frames = call_log.from_user_frame(error, package)
        redacted = redacted_error(error)
        # A saga notes which event has failed, if that is not the delivered one.
        notes = getattr(redacted, "__notes__", ()) if self.saga_key else ()
        if not result.is_committed_early:
            notes = (*notes, *_commit_notes(call))
        if result.overdue_count:
            notes = (*notes, _DEFAULT_TIMEOUT)
        if call is not None and call.is_still_running:
            notes = (*notes, _STILL_RUNNING)
        marked = call.transaction.open_marks if call else ()
        result = attrs.evolve(
            result,
            error="; ".join([_stored_error(error), *notes]),
            traceback="".join(traceback.format_exception(type(redacted), redacted, frames)),
            crashes=0 if self.has_called else item.delivery.crashes,
            is_cancelled=is_cancellation(error),
            failed_at=time.monotonic(),
            saga_key=self.saga_key,
            open_marks=[delivery for delivery in marked if delivery.queue_key == item.queue.key],
        )
        seconds = None if call is None else call.seconds
        return Failure(
            item=item, error=error, result=result, handler_package=package, seconds=seconds
        )

    def _log_split(self, batch: Sequence[Item], error: Exception, call: Failed) -> None:
        first = batch[0].delivery
        is_expected = is_postponement(error) or isinstance(error, self.caller.handler.conflicts)
        _logger.log(
            logging.DEBUG if is_expected else logging.WARNING,
            "subscriber %r: a batch of %d events failed, and is split (first event %s, %s): %s",
            self.caller.subscriber.name,
            len(batch),
            escape_controls(first.message.message_id),
            call_log.describe_call(first, call.seconds),
            "; ".join([error_line(error), *_commit_notes(call)]),
            extra=delivery_fields(first, self.caller.subscriber.name),
        )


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


def _commit_notes(call: Failed | None) -> list[str]:
    return [UNDONE_COMMIT] if call is not None and call.transaction.has_savepoint_commit else []
