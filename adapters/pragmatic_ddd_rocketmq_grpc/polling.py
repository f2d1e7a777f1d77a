"""Keeps one long poll in flight for each broker of each topic, without blocking.

Each has its own backoff, so a missing topic or a stopped broker does not delay the others.
"""

import datetime as dt
import time
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future
from typing import Final

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.backoff import Backoff
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd_rocketmq_grpc.errors import SEND_ERRORS
from pragmatic_ddd_rocketmq_grpc.receiver import ReceivedBatch, Receiver, ReceivingError

_logger = get_logger(__name__)

_MAX_BATCH: Final = 32
_BACKOFF: Final = Backoff(base=dt.timedelta(milliseconds=100), cap=dt.timedelta(seconds=2))
_UNREGISTERED_BACKOFF_SECONDS: Final = 0.3
_FAILURES_BEFORE_WARNING: Final = 3  # the first request after startup may fail harmlessly
_NO_ROUTE: Final = {"": None}


@attrs.define(eq=False)
class _Poll:
    """The requests to one broker of a topic or, if ``broker`` is empty, for the topic's route.

    The batch size starts at one, and doubles after each batch without redeliveries. The proxy
    counts every delivery, so this keeps a poison message from using up those of its successors.
    """

    topic: str
    broker: str
    request: Future[ReceivedBatch] | None = None
    batch_size: int = 1
    failures: int = 0
    not_before: float = 0.0

    def __str__(self) -> str:
        return f"topic {self.topic}" + (f" from broker {self.broker}" if self.broker else "")

    @property
    def is_failing(self) -> bool:
        return self.failures >= _FAILURES_BEFORE_WARNING

    def succeeded(self, batch: ReceivedBatch) -> None:
        if self.is_failing:
            _logger.info("resumed receiving %s", self)
        self.failures = 0
        if any(held.delivery_attempt > 1 for held in batch.messages):
            self.batch_size = 1
        elif batch.messages:
            self.batch_size = min(self.batch_size * 2, _MAX_BATCH)

    def failed(self, error: Exception) -> None:
        self.failures += 1
        backoff = _BACKOFF.longest_delay(self.failures).total_seconds()
        if isinstance(error, ReceivingError) and error.is_unregistered:
            backoff = _UNREGISTERED_BACKOFF_SECONDS
        self.not_before = time.monotonic() + backoff
        if self.failures == _FAILURES_BEFORE_WARNING:
            _logger.warning("cannot receive %s; retrying: %s", self, error)


@attrs.define(eq=False)
class Poller:
    """The polls of a consumer. Only ``check_health`` may be called from another thread.

    Attributes:
        receiver: Sends the requests.
        on_response: Called in any thread when ``responses`` has something to return.
    """

    receiver: Receiver
    on_response: Callable[[], None]
    _polls: dict[tuple[str, str], _Poll] = attrs.field(factory=dict, init=False)

    @property
    def is_busy(self) -> bool:
        """Whether a request may still bring messages."""
        return any(poll.broker and poll.request is not None for poll in self._polls.values())

    def check_health(self) -> ComponentHealth:
        """Return whether all topics can be received."""
        if any(poll.is_failing for poll in list(self._polls.values())):
            return ComponentHealth.not_ready("reconnecting to the broker")
        return ComponentHealth.ready()

    def request(self, *, routes_only: bool = False) -> None:
        """Send the requests that are due."""
        wanted = {
            (topic, broker): queue
            for topic in self.receiver.topics
            for broker, queue in (self.receiver.known_sources(topic) or _NO_ROUTE).items()
        }
        for key in self._polls.keys() - wanted.keys():
            if self._polls[key].request is None:
                del self._polls[key]
        for key, queue in wanted.items():
            poll = self._polls.get(key) or self._polls.setdefault(key, _Poll(*key))
            if poll.request is not None or time.monotonic() < poll.not_before:
                continue
            if queue is None:
                poll.request = self.receiver.look_up(poll.topic)
            elif routes_only:
                continue
            else:
                poll.request = self.receiver.receive(poll.topic, queue, poll.batch_size)
            poll.request.add_done_callback(lambda _: self.on_response())

    def seconds_until_retry(self, longest: float) -> float:
        """Return the time until the next backoff ends, up to ``longest``."""
        now = time.monotonic()
        waits = (poll.not_before - now for poll in self._polls.values() if poll.not_before > now)
        return min([longest, *waits])

    def responses(self) -> Iterator[ReceivedBatch]:
        """Yield the batches that have arrived, and record the requests that have failed."""
        for poll in self._polls.values():
            if poll.request is None or not poll.request.done():
                continue
            request, poll.request = poll.request, None
            try:
                batch = request.result()
            except CancelledError:
                poll.failed(ReceivingError("CANCELLED", "the connection was closed"))
            except SEND_ERRORS as error:  # from the route lookup
                poll.failed(error)
            except ReceivingError as error:
                poll.failed(error)
                self.receiver.failed(error)
            else:
                poll.succeeded(batch)
                if poll.broker:
                    self.receiver.succeeded()
                if batch.messages:
                    yield batch

    def cancel(self) -> None:
        """Cancel the polls in flight."""
        for poll in self._polls.values():
            if poll.broker and poll.request is not None:
                poll.request.cancel()
