"""A consumer: asks for messages, has them handled in the order of each queue, and settles them.

    NEW ──start──▶ RUNNING ──close──▶ CLOSED

    topic receiving ──▶ lanes ──▶ handlers ──▶ acknowledged
    (a thread each)       ▲         │ failed: the lane waits, and is tried again here
                          └─────────┤ given up: a dead letter, confirmed, then acknowledged
                        upkeep: what is in hand stays ours

A message that failed stays with this process, invisible to all others, until its next try; its
invisible time is extended for as long as that takes. Given back instead, it would come again with
all that waits behind it, and the proxy counts each of these as a failed try: in the end it would
take them for poisoned and put them aside, though nobody has ever tried them.

Asks for the messages of one topic, again and again, on a thread of its own.

All brokers of the topic are asked at once, and what one brings is handed over at once. Nothing is
asked for while there is no room: what waits here cannot be handled elsewhere.

A batch begins with one message and doubles while all goes well. The proxy counts each time that
it gives a message out, tried or not, and in the end takes it for poisoned. So behind a message
that fails, or that ends its process, the others come one by one, and are not counted with it.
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

from pragmatic_ddd.application.events import (
    Failure,
    Redeliveries,
    report_dead_letter,
    report_failed_try,
)
from pragmatic_ddd_rocketmq_grpc.errors import DEAF, SEND_ERRORS, RocketMqGrpcStartError
from pragmatic_ddd_rocketmq_grpc.leases import (
    SETTLING,
    Acknowledging,
    Lane,
    Lanes,
    Upkeep,
    problems_of,
)
from pragmatic_ddd_rocketmq_grpc.messages import HeldMessage, ReceivedMessage
from pragmatic_ddd_rocketmq_grpc.receiver import Batch, Receiver, ReceivingError

_logger = logging.getLogger(__name__)

LARGEST_BATCH: Final = 32
_NOTHING: Final = dt.timedelta()
_GLANCE: Final = dt.timedelta(seconds=0.5)
_SHORTEST_PAUSE_SECONDS: Final = 0.1
_LONGEST_PAUSE_SECONDS: Final = 2.0
_PAUSE_WHILE_DEAF_SECONDS: Final = 0.3
_PAUSE_WHILE_UNORDERED_SECONDS: Final = 30.0
_FAILURES_TO_TELL: Final = 3  # the first may be answered too early
_WAIT_FOR_SETTINGS: Final = dt.timedelta(seconds=0.3)
_MARGIN_SECONDS: Final = 1.0  # by which a message may be in hand for shorter than it was asked for


@attrs.define(eq=False, kw_only=True)
class TopicReceiving:
    """Brings the messages of a topic into the lanes.

    Attributes:
        receiver: Asks the proxy.
        topic: The topic.
        lanes: Where the messages go.
        stop: Set when it is to end.
    """

    receiver: Receiver
    topic: str
    lanes: Lanes
    stop: threading.Event
    _under_way: "dict[str, Future[Batch]]" = attrs.field(factory=dict, init=False)
    _down_until: dict[str, float] = attrs.field(factory=dict, init=False)
    _batch: int = attrs.field(default=1, init=False)
    _pause_seconds: float = attrs.field(default=0.0, init=False)
    _failures_in_a_row: int = attrs.field(default=0, init=False)

    def run(self) -> None:
        """Receive until it is stopped; whatever fails is logged once, and tried again."""
        try:
            while not self.stop.wait(self._pause_seconds):
                self._receive()
        finally:
            self._end()

    def slow_down(self) -> None:
        """Begin with single messages again: one has failed."""
        self._batch = 1

    def _end(self) -> None:
        """Ask for no more, and hand over what still comes, to be given back.

        A request that is given up goes on at the broker, and takes a message that nobody gets
        before its time is over. So those under way are waited for.
        """
        longest = self.receiver.longest_poll.total_seconds() + _MARGIN_SECONDS
        wait_for(self._under_way.values(), timeout=longest)
        for future in self._under_way.values():
            future.cancel()
            if not future.cancelled() and future.exception() is None:
                self._arrived(future.result())

    def _receive(self) -> None:
        try:
            if self._is_in_order():
                self._ask()
            self._take()
        except ReceivingError as error:
            self._failed(error)
            if error.is_deaf:
                self._pause_seconds = _PAUSE_WHILE_DEAF_SECONDS
            self.receiver.failed(error)
        except SEND_ERRORS as error:  # of the route
            self._failed(error)
        except Exception:
            _logger.exception("topic %s: an unexpected error", self.topic)
            self._pause_seconds = _LONGEST_PAUSE_SECONDS

    def _is_in_order(self) -> bool:
        """Say whether to ask: never where the proxy gives out what is behind a failed message."""
        is_ordered = self.receiver.is_ordered(within=_WAIT_FOR_SETTINGS)
        if is_ordered:
            return True
        self.receiver.sources(self.topic)  # the proxy is told of this client on the way
        if is_ordered is None:
            raise ReceivingError(DEAF, "the proxy has not sent its settings")
        _logger.error(
            "nothing is consumed from topic %s: group %s is not orderly, so its messages would "
            "overtake each other; mqadmin updateSubGroup ... -g %s -o true",
            self.topic,
            self.receiver.group,
            self.receiver.group,
        )
        self._pause_seconds = _PAUSE_WHILE_UNORDERED_SECONDS
        self.receiver.renew()
        return False

    def _ask(self) -> None:
        if not self.lanes.wait_for_room(within=_NOTHING if self._under_way else _GLANCE):
            return
        for broker, queue in self.receiver.sources(self.topic).items():
            is_due = time.monotonic() >= self._down_until.get(broker, 0.0)
            if is_due and broker not in self._under_way:
                self._under_way[broker] = self.receiver.receive(self.topic, queue, self._batch)
        if not self._under_way:  # every broker is down
            self.stop.wait(_GLANCE.total_seconds())

    def _take(self) -> None:
        done = wait_for(
            self._under_way.values(), timeout=_GLANCE.total_seconds(), return_when=FIRST_COMPLETED
        ).done
        finished = [broker for broker, future in self._under_way.items() if future in done]
        for broker in finished:
            try:
                batch = self._under_way.pop(broker).result()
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
        self._down_until[broker] = time.monotonic() + _LONGEST_PAUSE_SECONDS

    def _arrived(self, batch: Batch) -> None:
        self.receiver.heard()
        if self._failures_in_a_row >= _FAILURES_TO_TELL:
            _logger.info("messages of topic %s are received again", self.topic)
        self._failures_in_a_row = 0
        self._pause_seconds = 0.0
        if not batch.messages:
            return
        ours = self.receiver.invisible_time.total_seconds() - _MARGIN_SECONDS
        is_well = all(each.message.delivery_attempt == 1 for each in batch.messages)
        self._batch = min(self._batch * 2, LARGEST_BATCH) if is_well else 1
        self.lanes.arrived(batch.messages, ours_until=batch.arrived_at + ours)

    def _failed(self, error: Exception) -> None:
        self._failures_in_a_row += 1
        if self._failures_in_a_row == _FAILURES_TO_TELL:
            _logger.warning("no messages of topic %s can be received now: %s", self.topic, error)
        doubled = max(_SHORTEST_PAUSE_SECONDS, self._pause_seconds * 2)
        self._pause_seconds = min(doubled, _LONGEST_PAUSE_SECONDS)


_PAUSE_AFTER_ERROR_SECONDS: Final = 1.0
_AT_ONCE: Final = dt.timedelta(seconds=1)


class _State(enum.Enum):
    NEW = "not started"
    RUNNING = "running"
    CLOSED = "shut down"


@attrs.define(eq=False, kw_only=True)
class Consumer:
    """Calls a handler for each message, those of a queue one after the other.

    Attributes:
        receiver: Asks the proxy, and tells it.
        handler: Called with each message, and whether this is its last try; whatever it raises
            means that it failed.
        bury: Called with a message that is given up; whatever it raises keeps the message.
        redeliveries: When a message is tried again, and when it is given up.
        is_final: Whether an error of the handler makes further tries useless.
        threads: How many messages may be handled at once, each of another queue.
    """

    receiver: Receiver
    handler: Callable[[ReceivedMessage, bool], None]
    bury: Callable[[ReceivedMessage, Failure], None]
    redeliveries: Redeliveries
    is_final: Callable[[BaseException], bool]
    threads: int
    _state: _State = attrs.field(default=_State.NEW, init=False)
    _stop: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)
    _lanes: Lanes = attrs.field(init=False, repr=False)
    _acknowledging: Acknowledging = attrs.field(init=False, repr=False)
    _upkeep: Upkeep = attrs.field(init=False, repr=False)
    _receiving: dict[str, TopicReceiving] = attrs.field(factory=dict, init=False, repr=False)
    _receivers: list[threading.Thread] = attrs.field(factory=list, init=False, repr=False)
    _upkeep_thread: threading.Thread | None = attrs.field(default=None, init=False)
    _pid: int = attrs.field(factory=os.getpid, init=False)
    # Reentrant: a signal handler may close it while the main thread is just starting it.
    _lock: "threading.RLock" = attrs.field(factory=threading.RLock, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._lanes = Lanes(room=self.threads)
        self._acknowledging = Acknowledging(receiver=self.receiver)
        self._upkeep = Upkeep(
            receiver=self.receiver, lanes=self._lanes, acknowledging=self._acknowledging
        )

    def start(self) -> None:
        """Join the group and begin to consume; the proxy may come later.

        Raises:
            RocketMqGrpcStartError: It was started before, here or before a fork.
        """
        with self._lock:
            if self._state is not _State.NEW:
                raise RocketMqGrpcStartError(
                    f"consumer of {self.receiver.group} is {self._state.value}"
                )
            self._pid = os.getpid()
            self._state = _State.RUNNING
            for topic in self.receiver.topics:
                self._receiving[topic] = TopicReceiving(
                    receiver=self.receiver, topic=topic, lanes=self._lanes, stop=self._stop
                )
            for topic, receiving in self._receiving.items():
                self._receivers.append(_started(receiving.run, topic))
            for number in range(self.threads):
                _started(self._work, f"handler-{number}")
            self._upkeep_thread = _started(self._upkeep.run, "upkeep")

    def close(self, *, within: dt.timedelta) -> bool:
        """Take no more messages, wait for the handlers at work, give back the rest, and leave.

        A second call does nothing.

        Args:
            within: How long to wait for the handlers. The end of the requests under way, giving
                back and leaving have bounds of their own: a ``long_poll`` and some 20 s in all.

        Returns:
            Whether every handler has ended; a message whose handler has not comes again when
            its invisible time is over.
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
                "consumer of %s: a handler is still at work; its message will come again",
                self.receiver.group,
            )
        ended_by = time.monotonic() + (self.receiver.longest_poll + SETTLING).total_seconds()
        for thread in self._receivers:
            thread.join(max(0.0, ended_by - time.monotonic()))
        left += self._lanes.close()  # what came while they ended
        self._acknowledging.finish(within=SETTLING)
        self._upkeep.end()
        if self._upkeep_thread is not None:  # else it might ask for what is just given back
            self._upkeep_thread.join(2 * SETTLING.total_seconds())
        self._give_back(left)
        self.receiver.close()
        return is_idle

    def _work(self) -> None:
        """Handle messages until there are none to come."""
        while (found := self._lanes.next()) is not None:
            lane, held = found
            try:
                self._handle(lane, held)
            except BaseException:  # a thread that handles must not end for one message's sake
                _logger.exception("consumer of %s failed on a message", self.receiver.group)
                self._lanes.failed(lane, not_before=time.monotonic() + _PAUSE_AFTER_ERROR_SECONDS)

    def _handle(self, lane: Lane, held: HeldMessage) -> None:
        message = held.message
        key = message.message_id
        failure = self.redeliveries.given_up(key) or self._tried(message)
        if failure is None or self._buried(message, failure):
            self.redeliveries.settled(key)
            done = self._lanes.settled(lane)
            self._acknowledging.acknowledge(done, ours_until=lane.ours_until)
            return
        self._receiving[message.topic].slow_down()
        self._lanes.failed(lane, not_before=failure.not_before)

    def _tried(self, message: ReceivedMessage) -> Failure | None:
        """Call the handler; return how it failed, if it did."""
        key = message.message_id
        try:
            self.handler(message, self.redeliveries.is_last_try(key))
        except BaseException as error:  # noqa: BLE001  # a handler cannot end the process
            failure = self.redeliveries.failed(key, error, is_final=self.is_final(error))
            if not failure.is_final:
                report_failed_try(_logger, message.where, failure, self.redeliveries)
            return failure
        return None

    def _buried(self, message: ReceivedMessage, failure: Failure) -> bool:
        """Make a dead letter of a message that is given up; say whether it is done."""
        if not failure.is_final:
            return False
        try:
            self.bury(message, failure)
        except Exception:
            self.redeliveries.postpone(failure)
            _logger.exception(
                "%s failed for good and could not be made a dead letter; it blocks its queue, "
                "and will be tried again",
                message.where,
            )
            return False
        report_dead_letter(_logger, message.where, failure)
        return True

    def _give_back(self, messages: Sequence[HeldMessage]) -> None:
        """Have messages that nobody has tried come again at once, elsewhere."""
        problems = problems_of(
            [self.receiver.extend(each, _AT_ONCE) for each in messages], within=SETTLING
        )
        if problems:
            _logger.warning(
                "consumer of %s: %s messages come again only when their time is over: %s",
                self.receiver.group,
                len(problems),
                problems[0],
            )


def _started(work: Callable[[], None], name: str) -> threading.Thread:
    """Return a thread for which the end of the interpreter does not wait."""
    thread = threading.Thread(target=work, name=f"rocketmq-grpc-{name}", daemon=True)
    thread.start()
    return thread
