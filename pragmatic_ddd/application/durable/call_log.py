"""What the log says about a handler's call. It never includes the fields of an event.

The loggers are in ``pragmatic_ddd.application.durable``:

Logger:
    call_log: The call has succeeded, or raised a ``RetryLater`` that uses no attempt. The level is
        ``INFO`` in a worker, and ``DEBUG`` in a host such as a web server.
    processing: The call has failed. The level is ``WARNING``, but ``ERROR`` for a dead letter, and
        ``INFO`` for the first conflicts with a concurrent transaction.
    supervision: An operator has skipped the call, but it cannot be stopped. The level is
        ``WARNING``.

- No line has an event's fields, but a failure has the aggregate id or job key, and the error's
  text.
- The duration includes the commit, but not the wait for a rate limit.
- A batch is one call, which is named by its first event. If it fails without being split, each
  aggregate gets a line.
- An event whose ``condition`` is false has no line.
- A traceback starts at the first frame of your code, in the log and in the database. If there is
  none, as for a failed commit, it is complete. The exception itself keeps all frames for middleware
  and tracing.
"""

import logging
import sys
from collections.abc import Sequence
from types import FrameType, TracebackType

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._plain_text import escape_controls
from pragmatic_ddd.application.durable.isolation import is_poison
from pragmatic_ddd.application.durable.logged_tracebacks import LoggedTracebacks
from pragmatic_ddd.application.durable.outcomes import Failure
from pragmatic_ddd.application.durable.subscribers import DurableHandler
from pragmatic_ddd.application.logs.log_fields import delivery_fields
from pragmatic_ddd.application.logs.permanent_failures import is_permanent_failure
from pragmatic_ddd.domain.events import is_default_job_key
from pragmatic_ddd.ports.deliveries import ClaimedDelivery, DeliveryStatus
from pragmatic_ddd.ports.message_headers import CORRELATION_ID, MAX_HEADER_LENGTH

# A logger of its own, so that a busy worker can turn off only these lines.
logger = get_logger(__name__)
# The documented logger of failures.
_failure_logger = get_logger("pragmatic_ddd.application.durable.processing")

_QUIET_CONFLICTS = 7  # attempts, which take up to two minutes with the default backoff


def log_call(
    level: int, subscriber: str, deliveries: Sequence[ClaimedDelivery], outcome: str, seconds: float
) -> None:
    """Log a call that has not failed. A batch is named by its first event."""
    first = deliveries[0]
    logger.log(
        level,
        "event %s (%s)%s: subscriber %r %s (%s)",
        escape_controls(first.message.message_id),
        first.message.event_type,
        f" and {len(deliveries) - 1} more" if len(deliveries) > 1 else "",
        subscriber,
        outcome,
        describe_call(first, seconds),
        extra=delivery_fields(first, subscriber),
    )


def log_failure(
    subscriber: str, handler: DurableHandler, failure: Failure, tracebacks: LoggedTracebacks
) -> None:
    """Log a failure. Only a dead letter and the first failure of a kind have a traceback."""
    delivery = failure.item.delivery
    message = delivery.message
    result = failure.result
    error = failure.error
    is_dead = result.status is DeliveryStatus.FAILED
    is_first = not (delivery.attempts if result.counted else delivery.failures)
    retry_level = logging.WARNING
    if result.counted and isinstance(error, handler.conflicts):
        # A correct subscriber loses some races, so only a lasting conflict needs attention.
        is_first = delivery.attempts == _QUIET_CONFLICTS
        if delivery.attempts < _QUIET_CONFLICTS:
            retry_level = logging.INFO
    used = f"attempt {delivery.attempts + 1} of {handler.retry.attempts}"
    used = used if result.counted else "no attempt used"
    earlier_event = None
    if is_first and not is_dead:
        earlier_event = tracebacks.earlier_event(
            subscriber, error, result.traceback or "", message.message_id
        )
    has_traceback = is_dead or (is_first and earlier_event is None)
    frames = from_user_frame(error, failure.handler_package)
    # Without using attempts, it would never be reported as a dead letter.
    is_stuck = not result.counted and is_permanent_failure(error)
    _failure_logger.log(
        logging.ERROR if is_dead or is_stuck else retry_level,
        "event %s (%s%s): subscriber %r failed and %s (%s): %s%s",
        escape_controls(message.message_id),
        message.event_type,
        "" if is_default_job_key(message.aggregate_id) else f" of {message.aggregate_id!r}",
        subscriber,
        _consequence(handler, failure),
        describe_call(delivery, failure.seconds, used),
        result.error,
        f" (same traceback as event {escape_controls(earlier_event)})" if earlier_event else "",
        exc_info=(type(error), error, frames) if has_traceback else None,
        extra=delivery_fields(delivery, subscriber),
    )


def _consequence(handler: DurableHandler, failure: Failure) -> str:
    delivery = failure.item.delivery
    if failure.result.status is not DeliveryStatus.FAILED:
        return f"will retry in {failure.result.retry_in.total_seconds():.1f} s"
    is_replaceable = not is_poison(delivery)
    if is_replaceable and handler.is_cron_tick(delivery.message):
        return "dead-lettered it; the next tick replaces it"
    if handler.is_independent(delivery.message):
        return "dead-lettered it; it needs a replay or skip"
    if is_replaceable and handler.latest_only:
        return "dead-lettered it; it stays until a replay, a skip or a later event of the same type"
    return "dead-lettered it; later events of its aggregate wait for a replay or skip"


def describe_call(delivery: ClaimedDelivery, seconds: float | None, attempt: str = "") -> str:
    """Return the attempt, the duration if there was a call, and the correlation id."""
    message = delivery.message
    correlation_id = message.headers.get(CORRELATION_ID) or message.message_id
    attempt = attempt or f"attempt {delivery.attempts + 1}"
    duration = "" if seconds is None else f", {seconds:.3f} s"
    # Another service may have sent it, so repr escapes its control characters.
    return f"{attempt}{duration}, correlation id {correlation_id[:MAX_HEADER_LENGTH]!r}"


def from_user_frame(error: BaseException, handler_package: str) -> TracebackType | None:
    """Return an error's traceback from the first frame of the user's code, or else all of it.

    The error keeps its own traceback, which tracing and error reporting may still read.
    """
    entry = error.__traceback__
    while entry is not None and not _is_users(entry.tb_frame, handler_package):
        entry = entry.tb_next
    return entry or error.__traceback__


def _is_users(frame: FrameType, handler_package: str) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    if package.startswith("pragmatic_ddd") or package in sys.stdlib_module_names:
        return False
    # Middleware and services can be in other packages. Installed and generated code is taken for a
    # dependency, such as the driver in which the library's own COMMIT has failed.
    path = frame.f_code.co_filename
    is_dependency = "site-packages" in path or "dist-packages" in path or path.startswith("<")
    return package == handler_package or not is_dependency
