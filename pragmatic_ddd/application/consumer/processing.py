"""One attempt at a received message, for every broker.

::

    subscribers ── succeed ──────────────────────────────────────▶ acknowledge
       ├────── fail ──▶ retry after a backoff
       └────── attempts exhausted ──▶ dead letter is confirmed ──▶ acknowledge

Attempts are counted in memory, so the count restarts when a message moves to another process.
"""

import logging
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs

from pragmatic_ddd.application.events.consumption import EventConsumption, is_final
from pragmatic_ddd.application.events.retries import (
    Redeliveries,
    report_dead_letter,
    report_failed_try,
)
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.errors import SourceUnavailableError
from pragmatic_ddd.ports.consumer import Failure, InboundMessage, RawT

ERROR_BACKOFF_SECONDS: Final = 1.0

DeadLetter = Callable[[InboundMessage[RawT], Failure], None]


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

    def start(self) -> None:
        """Log that the group is being consumed."""
        self.logger.debug("consuming as group %s", self.consumption.group)

    def stop(self) -> None:
        """Log that the group is no longer consumed."""
        self.logger.debug("stopped consuming as group %s", self.consumption.group)

    def check_health(self) -> ComponentHealth:
        """Return the state of the messages that are being handled."""
        return ComponentHealth.ready()

    def attempt(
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
        try:
            failure = self.redeliveries.given_up(message.key) or self._handle(message)
        except SourceUnavailableError as error:
            self.logger.warning("%s will be retried: %s", message.description, error)
            return time.monotonic() + ERROR_BACKOFF_SECONDS
        if failure is None:
            return None
        if not failure.is_final or (holds is not None and not holds(message)):
            return failure.not_before
        return None if self._dead_letter(message, failure, dead_letter) else failure.not_before

    def attempt_batch(self, batch: Sequence[InboundMessage[Any]]) -> float | None:
        """Pass messages to ``handle_batch``; the result is that of ``attempt``."""
        if self.handle_batch is None:
            raise TypeError("attempt_batch requires handle_batch")
        try:
            self.handle_batch(batch)
        except BaseException:  # noqa: BLE001  # the single attempts report the cause
            self.logger.info("a batch of %s messages failed; retrying them singly", len(batch))
            return time.monotonic()
        return None

    def settle(
        self,
        messages: Sequence[InboundMessage[Any]],
        *,
        expected_again: Sequence[InboundMessage[Any]] = (),
    ) -> None:
        """Forget the attempts of messages that need no further one."""
        del expected_again
        for message in messages:
            self.redeliveries.settled(message.key)

    def _handle(self, message: InboundMessage[Any]) -> Failure | None:
        key, is_last = message.key, message.is_last_attempt or message.rejection is not None
        try:
            if message.rejection is not None:
                raise message.rejection  # noqa: TRY301
            with message.around_attempt():
                if self.handle_batch is not None:
                    self.handle_batch([message])
                else:
                    self.consumption.handle(
                        message.event_type,
                        message.read,
                        key=key,
                        final=is_last or self.redeliveries.is_last_try(key),
                        where=message.description,
                    )
        except SourceUnavailableError:
            raise
        except BaseException as error:  # noqa: BLE001  # SystemExit must not stop the consumer
            failure = self.redeliveries.failed(key, error, is_final=is_last or is_final(error))
            if not failure.is_final:
                report_failed_try(self.logger, message.description, failure, self.redeliveries)
            return failure
        return None

    def _dead_letter(
        self, message: InboundMessage[RawT], failure: Failure, write: DeadLetter[RawT]
    ) -> bool:
        try:
            write(message, failure)
        except Exception:
            self.redeliveries.postpone(failure)
            self.logger.exception(
                "%s could not be dead-lettered; it blocks later messages until a retry succeeds",
                message.description,
            )
            return False
        report_dead_letter(self.logger, message.description, failure, group=self.consumption.group)
        return True
