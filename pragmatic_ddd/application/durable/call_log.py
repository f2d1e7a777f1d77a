"""What the log says about a handler's call. It never includes the fields of an event."""

import logging
import sys
from collections.abc import Sequence
from types import FrameType, TracebackType

from pragmatic_ddd.ports.deliveries import ClaimedDelivery
from pragmatic_ddd.ports.message_headers import CORRELATION_ID, MAX_HEADER_LENGTH

# A logger of its own, so that a busy worker can turn off only these lines.
logger = logging.getLogger(__name__)


def log_call(
    level: int, subscriber: str, deliveries: Sequence[ClaimedDelivery], outcome: str, seconds: float
) -> None:
    """Log a call that has not failed. A batch is named by its first event."""
    first = deliveries[0]
    logger.log(
        level,
        "event %s (%s)%s: subscriber %r %s (%s)",
        first.message.message_id,
        first.message.event_type,
        f" and {len(deliveries) - 1} more" if len(deliveries) > 1 else "",
        subscriber,
        outcome,
        describe_call(first, seconds),
    )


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
