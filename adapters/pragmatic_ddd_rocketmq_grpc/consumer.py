"""Receives messages, handles them in queue order, and acknowledges them.

::

    one poller thread per topic ──▶ lanes ──▶ handler threads ──▶ acknowledgement
                                      ▲           │
                                      └── retry ──┘

A failed message stays in this process, and its invisible time is extended until its next attempt.
Releasing it would redeliver all later messages too. The proxy counts each delivery as an attempt,
so it would eventually dead-letter messages that no handler has seen.
"""

import datetime as dt
import enum
import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, CancelledError, Future
from concurrent.futures import wait as wait_for
from typing import Final

import attrs

from pragmatic_ddd.application.events.retries import RetryingHandler
from pragmatic_ddd.application.health import ComponentHealth, consumer_health
from pragmatic_ddd_rocketmq_grpc.errors import INTERNAL_ERROR, SEND_ERRORS, RocketMqGrpcStartError
from pragmatic_ddd_rocketmq_grpc.leases import (
    SETTLE_TIMEOUT,
    Acknowledger,
    Lane,
    Lanes,
    LeaseRenewer,
    problems_of,
)
from pragmatic_ddd_rocketmq_grpc.messages import HeldMessage, ReceivedMessage
from pragmatic_ddd_rocketmq_grpc.receiver import Batch, Receiver, ReceivingError

_logger = logging.getLogger(__name__)

MAX_BATCH: Final = 32
_ZERO: Final = dt.timedelta()
_CHECK_INTERVAL: Final = dt.timedelta(seconds=0.5)
_MIN_BACKOFF_SECONDS: Final = 0.1
_MAX_BACKOFF_SECONDS: Final = 2.0
_UNREGISTERED_BACKOFF_SECONDS: Final = 0.3
_UNORDERED_BACKOFF_SECONDS: Final = 30.0
_FAILURES_BEFORE_WARNING: Final = 3  # the first request after startup may fail harmlessly
_WAIT_FOR_SETTINGS: Final = dt.timedelta(seconds=0.3)
_MARGIN_SECONDS: Final = 1.0  # the invisible time may end this much earlier than requested

_ERROR_BACKOFF_SECONDS: Final = 1.0
_RELEASE_DELAY: Final = dt.timedelta(seconds=1)


@attrs.define(eq=False, kw_only=True)
class TopicPoller:
    """Polls all brokers of a topic concurrently, while the lanes have capacity.

    The batch size starts at one, doubles after each batch without redeliveries, and is reset by a
    failure. The proxy counts every delivery as an attempt, so this keeps a poison message from
    using up the attempts of its successors.
    """

    receiver: Receiver
    topic: str
    lanes: Lanes
    stop: threading.Event
    _in_flight: "dict[str, Future[Batch]]" = attrs.field(factory=dict, init=False)
    _down_until: dict[str, float] = attrs.field(factory=dict, init=False)
    _batch: int = attrs.field(default=1, init=False)
    _backoff_seconds: float = attrs.field(default=0.0, init=False)
    _failures_in_a_row: int = attrs.field(default=0, init=False)

    @property
    def is_failing(self) -> bool:
        """Whether requests keep failing, or a broker is down."""
        return self._failures_in_a_row >= _FAILURES_BEFORE_WARNING or bool(self._down_until)

    def run(self) -> None:
        """Poll until ``stop`` is set. Errors are logged and retried."""
        try:
            while not self.stop.wait(self._backoff_seconds):
                self._receive()
        finally:
            self._end()

    def slow_down(self) -> None:
        """Reset the batch size after a handler failure."""
        self._batch = 1

    def _end(self) -> None:
        """Wait for in-flight requests and add their messages, so that they can be released.

        A cancelled request keeps running on the broker, and would hide a message until its
        invisible time expires.
        """
        longest = self.receiver.longest_poll.total_seconds() + _MARGIN_SECONDS
        wait_for(self._in_flight.values(), timeout=longest)
        for future in self._in_flight.values():
            future.cancel()
            if not future.cancelled() and future.exception() is None:
                self._arrived(future.result())

    def _receive(self) -> None:
        try:
            if self._is_in_order():
                self._request()
            self._take()
        except ReceivingError as error:
            self._failed(error)
            if error.is_unregistered:
                self._backoff_seconds = _UNREGISTERED_BACKOFF_SECONDS
            self.receiver.failed(error)
        except SEND_ERRORS as error:  # from the route lookup
            self._failed(error)
        except Exception:
            _logger.exception("topic %s: unexpected error while receiving; retrying", self.topic)
            self._backoff_seconds = _MAX_BACKOFF_SECONDS

    def _is_in_order(self) -> bool:
        """Return whether the group is orderly. Otherwise it is unsafe to receive."""
        is_ordered = self.receiver.is_ordered(within=_WAIT_FOR_SETTINGS)
        if is_ordered:
            return True
        self.receiver.sources(self.topic)  # also registers this client with the proxy
        if is_ordered is None:
            raise ReceivingError(INTERNAL_ERROR, "the proxy has not sent its settings")
        _logger.error(
            "nothing is consumed from topic %s: group %s is not orderly, so its messages would "
            "overtake each other; run: mqadmin updateSubGroup ... -g %s -o true",
            self.topic,
            self.receiver.group,
            self.receiver.group,
        )
        self._backoff_seconds = _UNORDERED_BACKOFF_SECONDS
        self.receiver.renew()
        return False

    def _request(self) -> None:
        if not self.lanes.wait_for_capacity(within=_ZERO if self._in_flight else _CHECK_INTERVAL):
            return
        sources = self.receiver.sources(self.topic)
        for broker in self._down_until.keys() - sources.keys():  # it has left the route
            del self._down_until[broker]
        for broker, queue in sources.items():
            is_due = time.monotonic() >= self._down_until.get(broker, 0.0)
            if is_due and broker not in self._in_flight:
                self._in_flight[broker] = self.receiver.receive(self.topic, queue, self._batch)
        if not self._in_flight:  # every broker is down
            self.stop.wait(_CHECK_INTERVAL.total_seconds())

    def _take(self) -> None:
        done = wait_for(
            self._in_flight.values(),
            timeout=_CHECK_INTERVAL.total_seconds(),
            return_when=FIRST_COMPLETED,
        ).done
        finished = [broker for broker, future in self._in_flight.items() if future in done]
        for broker in finished:
            try:
                batch = self._in_flight.pop(broker).result()
            except CancelledError as error:
                if self.stop.is_set():
                    return
                raise ReceivingError("CANCELLED", "the connection was closed") from error
            except ReceivingError as error:
                if not error.is_broker_down:
                    raise
                self._back_off(broker, error)
            else:
                self._down_until.pop(broker, None)
                self._arrived(batch)

    def _back_off(self, broker: str, error: ReceivingError) -> None:
        """Retry one broker later, without slowing the others or replacing the client."""
        if broker not in self._down_until:
            _logger.warning("cannot receive topic %s from broker %s: %s", self.topic, broker, error)
        self._down_until[broker] = time.monotonic() + _MAX_BACKOFF_SECONDS

    def _arrived(self, batch: Batch) -> None:
        self.receiver.succeeded()
        if self._failures_in_a_row >= _FAILURES_BEFORE_WARNING:
            _logger.info("resumed receiving from topic %s", self.topic)
        self._failures_in_a_row = 0
        self._backoff_seconds = 0.0
        if not batch.messages:
            return
        lease_seconds = self.receiver.invisible_time.total_seconds() - _MARGIN_SECONDS
        is_first_delivery = all(each.message.delivery_attempt == 1 for each in batch.messages)
        self._batch = min(self._batch * 2, MAX_BATCH) if is_first_delivery else 1
        self.lanes.arrived(batch.messages, lease_until=batch.arrived_at + lease_seconds)

    def _failed(self, error: Exception) -> None:
        self._failures_in_a_row += 1
        if self._failures_in_a_row == _FAILURES_BEFORE_WARNING:
            _logger.warning("cannot receive from topic %s; retrying: %s", self.topic, error)
        doubled = max(_MIN_BACKOFF_SECONDS, self._backoff_seconds * 2)
        self._backoff_seconds = min(doubled, _MAX_BACKOFF_SECONDS)


class _State(enum.Enum):
    NEW = "not started"
    RUNNING = "running"
    CLOSED = "shut down"


@attrs.define(eq=False, kw_only=True)
class Consumer:
    """Handles messages sequentially within a queue, and concurrently across queues."""

    receiver: Receiver
    retries: RetryingHandler[ReceivedMessage]
    threads: int
    _state: _State = attrs.field(default=_State.NEW, init=False)
    _stop: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)
    _lanes: Lanes = attrs.field(init=False, repr=False)
    _acknowledger: Acknowledger = attrs.field(init=False, repr=False)
    _renewer: LeaseRenewer = attrs.field(init=False, repr=False)
    _receiving: dict[str, TopicPoller] = attrs.field(factory=dict, init=False, repr=False)
    _receivers: list[threading.Thread] = attrs.field(factory=list, init=False, repr=False)
    _workers: list[threading.Thread] = attrs.field(factory=list, init=False, repr=False)
    _renewer_thread: threading.Thread | None = attrs.field(default=None, init=False)
    _pid: int = attrs.field(factory=os.getpid, init=False)
    # Reentrant: a signal handler may close it while the main thread is just starting it.
    _lock: "threading.RLock" = attrs.field(factory=threading.RLock, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._lanes = Lanes(capacity=self.threads)
        self._acknowledger = Acknowledger(receiver=self.receiver)
        self._renewer = LeaseRenewer(
            receiver=self.receiver, lanes=self._lanes, acknowledger=self._acknowledger
        )

    def start(self) -> None:
        """Start the threads. The proxy need not be reachable yet.

        Raises:
            RocketMqGrpcStartError: The consumer was already started.
        """
        with self._lock:
            if self._state is not _State.NEW:
                raise RocketMqGrpcStartError(
                    f"consumer of {self.receiver.group} is {self._state.value}"
                )
            self._pid = os.getpid()
            self._state = _State.RUNNING
            for topic in self.receiver.topics:
                self._receiving[topic] = TopicPoller(
                    receiver=self.receiver, topic=topic, lanes=self._lanes, stop=self._stop
                )
            for topic, receiving in self._receiving.items():
                self._receivers.append(_started(receiving.run, topic))
            for number in range(self.threads):
                self._workers.append(_started(self._work, f"handler-{number}"))
            self._renewer_thread = _started(self._renewer.run, "upkeep")

    def check_health(self) -> ComponentHealth:
        """Return the state of the least healthy thread, without a call to the proxy."""
        is_failing = any(poller.is_failing for poller in self._receiving.values())
        threads = (*self._receivers, *self._workers, self._renewer_thread)
        states = (consumer_health(thread, is_reconnecting=is_failing) for thread in threads)
        return min(states, key=lambda one: one.is_live)

    def close(self, *, within: dt.timedelta) -> bool:
        """Stop receiving, wait for running handlers, and release the other messages. Idempotent.

        Args:
            within: How long to wait for handlers. The other steps take at most one ``long_poll``
                and about 20 seconds.

        Returns:
            Whether all handlers finished. Unfinished messages are redelivered when their invisible
            time expires.
        """
        if self._pid != os.getpid():
            return False
        with self._lock:
            if self._state is not _State.RUNNING:
                self._state = _State.CLOSED
                return True
            self._state = _State.CLOSED
        self._stop.set()
        left = self._lanes.close()
        is_idle = self._lanes.wait_until_idle(within=within)
        if not is_idle:
            _logger.error(
                "consumer of %s: a handler is still running; its message will be redelivered",
                self.receiver.group,
            )
        ended_by = time.monotonic() + (self.receiver.longest_poll + SETTLE_TIMEOUT).total_seconds()
        for thread in self._receivers:
            thread.join(max(0.0, ended_by - time.monotonic()))
        left += self._lanes.close()  # messages from the last requests
        self._acknowledger.finish(within=SETTLE_TIMEOUT)
        self._renewer.end()
        if self._renewer_thread is not None:  # it must not extend released messages
            self._renewer_thread.join(2 * SETTLE_TIMEOUT.total_seconds())
        self._release(left)
        self.receiver.close()
        return is_idle

    def _work(self) -> None:
        """Handle messages until the lanes are closed."""
        while (found := self._lanes.next()) is not None:
            lane, held = found
            try:
                self._handle(lane, held)
            except BaseException:  # one message must not stop the thread
                _logger.exception("consumer of %s failed on a message", self.receiver.group)
                self._lanes.failed(lane, not_before=time.monotonic() + _ERROR_BACKOFF_SECONDS)

    def _handle(self, lane: Lane, held: HeldMessage) -> None:
        message = held.message
        failure = self.retries.attempt(message)
        if failure is None:
            done = self._lanes.settled(lane)
            self._acknowledger.acknowledge(done, lease_until=lane.lease_until)
            return
        self._receiving[message.topic].slow_down()
        self._lanes.failed(lane, not_before=failure.not_before)

    def _release(self, messages: Sequence[HeldMessage]) -> None:
        """Make unhandled messages visible to other consumers."""
        problems = problems_of(
            [self.receiver.extend(each, _RELEASE_DELAY) for each in messages], within=SETTLE_TIMEOUT
        )
        if problems:
            _logger.warning(
                "consumer of %s: could not release %s messages; they are redelivered when their "
                "invisible time expires: %s",
                self.receiver.group,
                len(problems),
                problems[0],
            )


def _started(work: Callable[[], None], name: str) -> threading.Thread:
    """Start a daemon thread."""
    thread = threading.Thread(target=work, name=f"rocketmq-grpc-{name}", daemon=True)
    thread.start()
    return thread
