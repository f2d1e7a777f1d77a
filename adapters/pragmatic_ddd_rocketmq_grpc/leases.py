"""Extends the invisible time of received messages, and acknowledges or releases them.

The invisible time is a lease: the proxy gives a queue to one process at a time, until its messages
are acknowledged or their leases expire.
"""

import datetime as dt
import functools
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import CancelledError, Future
from concurrent.futures import wait as wait_for
from typing import Final

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd_rocketmq_grpc.messages import HeldMessage
from pragmatic_ddd_rocketmq_grpc.receiver import Receiver, ReceivingError
from pragmatic_ddd_rocketmq_remoting.events import QueueName

_logger = get_logger(__name__)

MARGIN_SECONDS: Final = 1.0  # the invisible time may end this much earlier than requested
RESPONSE_TIMEOUT: Final = dt.timedelta(seconds=3)

_RELEASE_DELAY: Final = dt.timedelta(seconds=1)


@attrs.define(eq=False)
class Leases:
    """The unacknowledged messages of a consumer. Only ``flush`` blocks. Thread-safe."""

    receiver: Receiver
    _held: set[HeldMessage] = attrs.field(factory=set, init=False)
    _renewing: set[HeldMessage] = attrs.field(factory=set, init=False)
    _to_acknowledge: deque[HeldMessage] = attrs.field(factory=deque, init=False)
    _requests: set[Future[None]] = attrs.field(factory=set, init=False)
    _is_renewal_failing: bool = attrs.field(default=False, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def add(self, messages: Sequence[HeldMessage], *, since: float) -> None:
        """Start renewing messages whose invisible time began at ``since``."""
        lease_until = self._lease_until(since)
        for message in messages:
            message.lease_until = lease_until
        with self._lock:
            self._held.update(messages)

    def forget(self, messages: Iterable[HeldMessage]) -> None:
        """Stop renewing messages."""
        with self._lock:
            self._held.difference_update(messages)

    def acknowledge(self, messages: Sequence[HeldMessage]) -> None:
        """Start acknowledging messages. ``maintain`` repeats an acknowledgement that fails."""
        self.forget(messages)
        for message in messages:
            self._track(self.receiver.acknowledge(message), message, self._on_acknowledged)

    def release(self, messages: Sequence[HeldMessage]) -> None:
        """Start making messages visible to other consumers."""
        self.forget(messages)
        for message in filter(HeldMessage.is_leased, messages):
            if message.delivery_attempt == self.receiver.max_delivery_attempts:
                _logger.error(
                    "%s was not handled and has reached the group's retryMaxTimes; unless that is "
                    "raised first, the proxy moves it to %%DLQ%%%s",
                    message.message.where,
                    self.receiver.group,
                )
            self._track(self.receiver.extend(message, _RELEASE_DELAY), message, _on_released)

    def maintain(self) -> set[QueueName]:
        """Renew leases that are half over, repeat acknowledgements, and return the lost queues."""
        now, invisible = time.monotonic(), self.receiver.invisible_time
        soon = now + invisible.total_seconds() / 2
        with self._lock:
            expired = {held for held in self._held if held.lease_until <= now}
            self._held -= expired
            due = [held for held in self._held - self._renewing if held.lease_until <= soon]
            self._renewing.update(due)
        on_renewed = functools.partial(self._on_renewed, self._lease_until(now))
        for message in due:
            self._track(self.receiver.extend(message, invisible), message, on_renewed)
        self.acknowledge([self._to_acknowledge.popleft() for _ in range(len(self._to_acknowledge))])
        return {held.message.queue for held in expired}

    def flush(self) -> None:
        """Wait up to ``RESPONSE_TIMEOUT`` for the requests in flight."""
        with self._lock:
            requests = list(self._requests)
        wait_for(requests, timeout=RESPONSE_TIMEOUT.total_seconds())

    def _lease_until(self, since: float) -> float:
        return since + self.receiver.invisible_time.total_seconds() - MARGIN_SECONDS

    def _track(
        self,
        request: Future[None],
        message: HeldMessage,
        on_response: Callable[[HeldMessage, BaseException | None], None],
    ) -> None:
        def done(_: object) -> None:
            with self._lock:
                self._requests.remove(request)
            on_response(message, CancelledError() if request.cancelled() else request.exception())

        with self._lock:
            self._requests.add(request)
        request.add_done_callback(done)

    def _on_renewed(self, until: float, message: HeldMessage, error: BaseException | None) -> None:
        if error is None and message.is_leased():
            message.lease_until = until
        elif error is not None and not self._is_renewal_failing:
            where = message.message.where
            _logger.warning("cannot extend the invisible time of %s; retrying: %r", where, error)
        self._is_renewal_failing = error is not None
        with self._lock:
            self._renewing.remove(message)

    def _on_acknowledged(self, message: HeldMessage, error: BaseException | None) -> None:
        """Retry a failure, which would block the queue until the lease expires."""
        if isinstance(error, ReceivingError) and not error.is_too_late and message.is_leased():
            self._to_acknowledge.append(message)
        elif error is not None:
            _logger.warning(
                "%s was handled, but not acknowledged, and may be redelivered: %r",
                message.message.where,
                error,
            )


def _on_released(message: HeldMessage, error: BaseException | None) -> None:
    if error is not None:
        _logger.warning(
            "could not release %s; it is redelivered when its invisible time expires: %r",
            message.message.where,
            error,
        )
