"""Handling, retrying and dead-lettering of received messages, for every broker.

::

    handler ── succeeds ───────────────────────────────────────▶ done
       ├────── fails ──▶ retry after a backoff
       └────── retries exhausted ──▶ dead letter is confirmed ──▶ done

Attempts are counted in memory, so the count restarts when a message moves to another process.
"""

import datetime as dt
import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Generic, TypeVar

import attrs
from attrs import validators

from pragmatic_ddd.application.events.consumption import SubscribersFailedError, is_final

MessageT = TypeVar("MessageT")

_MOST_RECORDS = 1000
_MAX_LOGGED_CHARACTERS = 1000


@attrs.define(eq=False)
class Failure:
    """What is known of a message that failed.

    Attributes:
        error: What went wrong last.
        attempts: How often it was tried.
        is_final: Whether it is not to be tried again.
        not_before: Reading of the monotonic clock before which nothing is tried.
        pauses: How many pauses it has had.
    """

    error: BaseException
    attempts: int = 0
    is_final: bool = False
    not_before: float = 0.0
    pauses: int = 0


@attrs.define(eq=False, kw_only=True)
class Redeliveries:
    """The failures of messages that are not settled yet. Safe to share between threads.

    Attributes:
        max_attempts: Tries after which a message is given up.
        first_pause: Before the second try; doubled before each later one.
        longest_pause: Where the doubling ends.
    """

    max_attempts: int = attrs.field(validator=validators.ge(1))
    first_pause: dt.timedelta = dt.timedelta(seconds=1)
    longest_pause: dt.timedelta = dt.timedelta(seconds=30)
    _failures: OrderedDict[str, Failure] = attrs.field(factory=OrderedDict, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def is_waiting(self, message_id: str) -> bool:
        """Say whether a message's pause is not over yet."""
        with self._lock:
            failure = self._failures.get(message_id)
        return failure is not None and time.monotonic() < failure.not_before

    def is_last_try(self, message_id: str) -> bool:
        """Say whether a message that fails now is given up."""
        with self._lock:
            failure = self._failures.get(message_id)
        return (0 if failure is None else failure.attempts) + 1 >= self.max_attempts

    def given_up(self, message_id: str) -> Failure | None:
        """Return the failure of a message that is not to be tried again."""
        with self._lock:
            failure = self._failures.get(message_id)
        return failure if failure is not None and failure.is_final else None

    def failed(self, message_id: str, error: BaseException, *, is_final: bool) -> Failure:
        """Count a try that failed, and begin a pause.

        Args:
            message_id: The message.
            error: What went wrong.
            is_final: Whether no further try can help.
        """
        with self._lock:
            failure = self._failures.setdefault(message_id, Failure(error))
            failure.error = error
            failure.attempts += 1
            failure.is_final = is_final or failure.attempts >= self.max_attempts
            self._pause(failure)
            self._failures.move_to_end(message_id)
            while len(self._failures) > _MOST_RECORDS:
                self._failures.popitem(last=False)
            return failure

    def postpone(self, failure: Failure) -> None:
        """Begin another pause without counting a try."""
        with self._lock:
            self._pause(failure)

    def settled(self, message_id: str) -> None:
        """Forget a message that will not come again."""
        with self._lock:
            self._failures.pop(message_id, None)

    def _pause(self, failure: Failure) -> None:
        doubled = self.first_pause * 2 ** min(failure.pauses, 30)
        failure.pauses += 1
        failure.not_before = time.monotonic() + min(doubled, self.longest_pause).total_seconds()


@attrs.frozen(kw_only=True)
class RetryingHandler(Generic[MessageT]):
    """Calls a handler, counts its failures, and dead-letters a message that keeps failing.

    The broker adapter waits for the backoff and acknowledges the message. Different messages may
    be attempted concurrently.

    Attributes:
        handle: Called with a message and whether this is its last attempt. Raises on failure.
        dead_letter: Writes a dead letter and returns when the broker has confirmed it.
        redeliveries: The attempt counts and backoff.
        key: Returns the id under which a message's attempts are counted.
        describe: Returns the description of a message for the log.
        logger: The adapter's logger.
        transport_errors: Errors of ``handle`` that are the broker's fault. They propagate and use
            no attempt.
        dead_letter_errors: Errors of ``dead_letter`` that are logged and retried after a backoff.
            Any others propagate.
    """

    handle: Callable[[MessageT, bool], None]
    dead_letter: Callable[[MessageT, Failure], None]
    redeliveries: Redeliveries
    key: Callable[[MessageT], str]
    describe: Callable[[MessageT], str] = str
    logger: logging.Logger
    transport_errors: tuple[type[Exception], ...] = ()
    dead_letter_errors: tuple[type[Exception], ...] = (Exception,)

    def attempt(self, message: MessageT, *, is_last: bool = False) -> Failure | None:
        """Make one attempt to handle a message or, if its retries are exhausted, to dead-letter it.

        Args:
            message: The received message.
            is_last: Dead-letter the message if this attempt fails, even if it has attempts left.

        Returns:
            ``None`` if the message may be acknowledged. Otherwise its failure, whose
            ``not_before`` is the time of the next attempt.
        """
        key = self.key(message)
        failure = self.redeliveries.given_up(key) or self._handle(message, key, is_last=is_last)
        if failure is not None and not (failure.is_final and self._dead_letter(message, failure)):
            return failure
        self.redeliveries.settled(key)
        return None

    def _handle(self, message: MessageT, key: str, *, is_last: bool) -> Failure | None:
        try:
            self.handle(message, is_last or self.redeliveries.is_last_try(key))
        except self.transport_errors:
            raise
        except BaseException as error:  # noqa: BLE001  # SystemExit must not stop the consumer
            failure = self.redeliveries.failed(key, error, is_final=is_last or is_final(error))
            if not failure.is_final:
                report_failed_try(self.logger, self.describe(message), failure, self.redeliveries)
            return failure
        return None

    def _dead_letter(self, message: MessageT, failure: Failure) -> bool:
        try:
            self.dead_letter(message, failure)
        except self.dead_letter_errors:
            self.redeliveries.postpone(failure)
            self.logger.exception(
                "%s could not be dead-lettered; it blocks later messages until a retry succeeds",
                self.describe(message),
            )
            return False
        report_dead_letter(self.logger, self.describe(message), failure)
        return True


def report_failed_try(
    logger: logging.Logger, where: object, failure: Failure, redeliveries: Redeliveries
) -> None:
    """Log a failed try of a message that will be tried again, as a warning.

    Args:
        logger: Where to.
        where: Which message it is, for people; its ``str`` is logged.
        failure: What is known of it, this try included.
        redeliveries: Where its tries are counted.
    """
    logger.warning(
        "%s failed on attempt %s of %s and will be retried: %s",
        where,
        failure.attempts,
        redeliveries.max_attempts,
        _line(failure.error),
        exc_info=failure.error if failure.attempts == 1 else None,
    )


def report_dead_letter(logger: logging.Logger, where: object, failure: Failure) -> None:
    """Log that a message has become a dead letter, as an error.

    Args:
        logger: Where to.
        where: Which message it is, for people; its ``str`` is logged.
        failure: What is known of it.
    """
    logger.error(
        "%s was dead-lettered after %s attempt(s): %s",
        where,
        failure.attempts,
        _line(failure.error),
        exc_info=failure.error,
    )


def _line(error: BaseException) -> str:
    """Return an error as one line; the text of a handler's error may be long, or fail itself."""
    name = type(error).__name__
    try:
        text = " ".join(str(error).split())
    except Exception as failure:  # noqa: BLE001  # a report must not fail for an error's sake
        return f"{name}, whose text cannot be had: {type(failure).__name__}"
    if not isinstance(error, SubscribersFailedError):  # which has the names of its own
        text = f"{name}: {text}" if text else name
    if len(text) > _MAX_LOGGED_CHARACTERS:
        return f"{text[:_MAX_LOGGED_CHARACTERS]}…"
    return text
