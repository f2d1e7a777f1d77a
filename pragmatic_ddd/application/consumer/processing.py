"""One attempt at a received message, for every broker.

::

    subscribers ── succeed ──────────────────────────────────────▶ acknowledge
       ├────── fail ──▶ retry after a backoff
       ├────── inbox or broker unavailable ──▶ wait, without using an attempt
       └────── attempts exhausted ──▶ dead letter is confirmed ──▶ acknowledge

Attempts are counted in memory, so the count restarts when a message moves to another process.
"""

import contextlib
import contextvars
import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from typing import Any, Final

import attrs

from pragmatic_ddd.application.consumer.monitor import ConsumerMonitor
from pragmatic_ddd.application.events.consumption import (
    EventConsumption,
    Outcomes,
    is_final,
    is_outage,
)
from pragmatic_ddd.application.events.dead_letters import foreign_details
from pragmatic_ddd.application.events.retries import (
    Redeliveries,
    error_line,
    report_dead_letter,
    report_failed_try,
)
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.logs.log_fields import inbound_fields
from pragmatic_ddd.errors import EventDeserializationError, SourceUnavailableError
from pragmatic_ddd.ports.consumer import Failure, InboundMessage, ReceivedEvent

ERROR_BACKOFF_SECONDS: Final = 1.0
_MAX_REMEMBERED_LANES = 1000

type DeadLetter[RawT] = Callable[[InboundMessage[RawT], Failure], None]


@attrs.define(eq=False, kw_only=True)
class MessageProcessor:
    """Handles messages, counts their failures and dead-letters them. Thread-safe.

    ``ConsumerEngine`` calls it. An adapter whose client has its own threads calls it directly.

    Attributes:
        consumption: Decodes messages and calls the subscribers.
        redeliveries: The attempt counts and backoff.
        logger: The adapter's logger.
        handle_batch: Handles messages instead of ``consumption``: all of them, or none if it
            raises. After a failure it receives them one at a time, and only that uses attempts.
    """

    consumption: EventConsumption
    redeliveries: Redeliveries
    logger: logging.Logger
    handle_batch: Callable[[Sequence[InboundMessage[Any]]], None] | None = None
    _monitor: ConsumerMonitor = attrs.field(init=False, repr=False)
    # Settled messages that are expected again, by lane and key. A dead-lettered one is stored as
    # the value, and only that same delivery is skipped, because a redriven copy may have its key.
    _settled: OrderedDict[Hashable, dict[str, InboundMessage[Any] | None]] = attrs.field(
        factory=OrderedDict, init=False, repr=False
    )
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        if self.handle_batch is None and self.consumption.intake is not None:
            self.handle_batch = self._store
        self._monitor = ConsumerMonitor(
            group=self.consumption.group,
            redeliveries=self.redeliveries,
            slow_after=self.consumption.slow_after,
            metrics=self.consumption.metrics,
            logger=self.logger,
        )

    def start(self) -> None:
        """Start reporting stalls in the log and the metrics."""
        self._monitor.start()

    def stop(self) -> None:
        """Stop reporting. Idempotent."""
        self._monitor.stop()

    def check_health(self) -> ComponentHealth:
        """Return whether messages wait for the database, are being retried, or take long."""
        return self._monitor.check_health()

    def attempt[RawT](
        self,
        message: InboundMessage[RawT],
        dead_letter: DeadLetter[RawT],
        holds: Callable[[InboundMessage[RawT]], bool] | None = None,
    ) -> float | None:
        """Make one attempt to handle a message or, if it has none left, to dead-letter it.

        Args:
            message: The received message.
            dead_letter: Writes a dead letter, and returns when the broker has confirmed it.
            holds: Returns whether the message still belongs to this process.

        Returns:
            The monotonic time of the next attempt. If it is ``None``, the caller acknowledges the
            message and calls ``settle``.
        """
        if self._settled and self._is_settled(message):
            return None
        failure = self.redeliveries.failure_of(message.key)
        if failure is None or not failure.is_final:
            failure = self._call(message, failure)
        if failure is None:
            return None
        if not failure.is_final or (holds is not None and not holds(message)):
            return failure.not_before
        return None if self._dead_letter(message, failure, dead_letter) else failure.not_before

    def attempt_batch(self, batch: Sequence[InboundMessage[Any]]) -> float | None:
        """Pass messages to ``handle_batch``; the result is that of ``attempt``."""
        if self.handle_batch is None:
            raise TypeError("attempt_batch requires handle_batch")
        context = contextvars.copy_context()
        self._monitor.running[batch[0]] = time.monotonic(), context
        try:
            context.run(self.handle_batch, batch)
        except BaseException:  # noqa: BLE001  # the single attempts report the cause
            self.logger.info("a batch of %s messages failed; retrying them singly", len(batch))
            return time.monotonic()
        finally:
            del self._monitor.running[batch[0]]
        return None

    def settle(
        self,
        messages: Sequence[InboundMessage[Any]],
        *,
        expected_again: Sequence[InboundMessage[Any]] = (),
    ) -> None:
        """Forget the attempts of messages that were handled or dead-lettered.

        Args:
            messages: The messages.
            expected_again: Those whose acknowledgement has failed or came too late. If they are
                the next of their lane in this process, they succeed without calling a subscriber.
        """
        for message in messages:
            if message in expected_again and self._may_skip_again(message):
                was_dead_lettered = self.redeliveries.given_up(message.key) is not None
                with self._lock:
                    of_lane = self._settled.setdefault(message.lane, {})
                    of_lane.setdefault(message.key, message if was_dead_lettered else None)
                    if len(self._settled) > _MAX_REMEMBERED_LANES:
                        self._settled.popitem(last=False)
            elif self._settled:
                with self._lock:
                    self._settled.get(message.lane, {}).pop(message.key, None)
            self.redeliveries.settled(message.key)

    def _may_skip_again(self, message: InboundMessage[Any]) -> bool:
        """If the database holds the position, only it knows whether a message is still stored."""
        return message.checkpoint is None or self.redeliveries.given_up(message.key) is not None

    def _store(self, batch: Sequence[InboundMessage[Any]]) -> None:
        def store(events: Sequence[InboundMessage[Any]]) -> None:
            self.consumption.store(
                (event.event_type, _reader_of(event), event.description) for event in events
            )

        self.consumption.handle_all(batch, store)

    def _deliver(self, message: InboundMessage[Any], done: Outcomes, attempt: int) -> None:
        def deliver(events: Sequence[InboundMessage[Any]]) -> None:
            (event,) = events
            self.consumption.deliver(
                event.event_type, event.read, done=done, where=event.description, attempt=attempt
            )

        self.consumption.handle_all([message], deliver)

    def _is_settled(self, message: InboundMessage[Any]) -> bool:
        """Return whether this is an expected redelivery, which comes first in its lane."""
        with self._lock:
            of_lane = self._settled.get(message.lane, {})
            if message.key not in of_lane or of_lane[message.key] not in (None, message):
                self._settled.pop(message.lane, None)  # so that a later replay is handled
                return False
        self.logger.info(
            "%s was already processed; acknowledging it",
            message.description,
            extra=inbound_fields(message),
        )
        return True

    def _call(self, message: InboundMessage[Any], last: Failure | None) -> Failure | None:
        """Call the subscribers in a context of their own, and return the failure, if any."""
        done, attempt = ({}, 1) if last is None else (last.outcomes, last.attempts + 1)
        if message.rejection is not None:
            return self._record(message, message.rejection, done)
        context = contextvars.copy_context()
        run = context.run
        self._monitor.running[message] = time.monotonic(), context
        try:
            with message.around_attempt():
                if self.handle_batch is not None:
                    run(self.handle_batch, [message])
                else:
                    run(self._deliver, message, done, attempt)
        except BaseException as error:  # noqa: BLE001  # SystemExit must not stop the consumer
            return self._record(message, error, done)
        finally:
            del self._monitor.running[message]
        return None

    def _record(
        self, message: InboundMessage[Any], error: BaseException, done: Outcomes
    ) -> Failure:
        """Record, count and log a failed attempt."""
        if isinstance(error, SourceUnavailableError) or is_outage(error):
            failure = self.redeliveries.interrupted(
                message.key, error, seconds=ERROR_BACKOFF_SECONDS
            )
            failure.outcomes = done
            if is_outage(error):
                self._monitor.report_outage(message, error)
            else:
                self.logger.warning(
                    "%s will be retried: %s",
                    message.description,
                    error_line(error),
                    extra=inbound_fields(message, failure.attempts + 1),
                )
            return failure
        is_last = message.is_last_attempt or error is message.rejection or is_final(error)
        failure = self.redeliveries.failed(message.key, error, is_final=is_last)
        failure.outcomes = done
        self.consumption.count_failure(message.event_type, error, done=done, final=failure.is_final)
        if not failure.is_final:
            logger = logging.LoggerAdapter(self.logger, inbound_fields(message, failure.attempts))
            report_failed_try(logger, message.description, failure, self.redeliveries)
        return failure

    def _dead_letter[RawT](
        self, message: InboundMessage[RawT], failure: Failure, write: DeadLetter[RawT]
    ) -> bool:
        with contextlib.suppress(EventDeserializationError):
            if foreign := self.consumption.foreign(message):
                failure.details = foreign_details(foreign, failure.error)
        try:
            write(message, failure)
        except Exception:
            self.redeliveries.postpone(failure)
            self.logger.exception(
                "%s could not be dead-lettered; it blocks later messages until a retry succeeds",
                message.description,
                extra=inbound_fields(message, failure.attempts),
            )
            return False
        logger = logging.LoggerAdapter(self.logger, inbound_fields(message, failure.attempts))
        report_dead_letter(logger, message.description, failure, group=self.consumption.group)
        return True


def _reader_of(message: InboundMessage[Any]) -> Callable[[], ReceivedEvent]:
    """Return the function that parses a message, and gives the event its checkpoint."""
    if message.checkpoint is None:
        return message.read
    return lambda: attrs.evolve(message.read(), checkpoint=message.checkpoint)
