"""Consumes a group's queues with one reader thread and several handler threads.

::

    queue ──▶ reader thread ──▶ lanes ──▶ handler threads
                   ◀────────── acknowledgements ──────┘

Only the reader uses the connection: it receives, acknowledges, sends heartbeats and reconnects.
After a lost connection, unacknowledged messages are redelivered in their original order.

Shutdown closes the connection after the handlers finish, instead of cancelling the consumer. A
cancelled consumer may still be processing messages while RabbitMQ delivers later ones to the next
consumer, so one aggregate would be handled in two processes.
"""

import datetime as dt
import functools
import logging
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs
from amqp.exceptions import NotFound

from pragmatic_ddd.application.events import (
    EventConsumption,
    Failure,
    Redeliveries,
)
from pragmatic_ddd.application.events.retries import RetryingHandler
from pragmatic_ddd.application.health import ComponentHealth, consumer_health
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd_rabbitmq.client import BrokerLink, Connector
from pragmatic_ddd_rabbitmq.config import RabbitMqConfig
from pragmatic_ddd_rabbitmq.dead_letters import DeadLetters
from pragmatic_ddd_rabbitmq.errors import (
    ACCESS_REFUSED,
    NOT_FOUND,
    PRECONDITION_FAILED,
    LinkLostError,
    LoginRejectedError,
    NotConfirmedError,
    NotConnectedError,
    RabbitMqStartError,
    UndeliverableError,
)
from pragmatic_ddd_rabbitmq.lanes import Lanes
from pragmatic_ddd_rabbitmq.messages import ReceivedMessage, event_of, received
from pragmatic_ddd_rabbitmq.producer import ConfirmingPublisher
from pragmatic_ddd_rabbitmq.topology import (
    DEFAULT_DELIVERY_LIMIT,
    FIRST_WITH_DELIVERY_LIMIT,
    NAME_CLASH_FIX,
    GroupTopology,
    TopologyMode,
    delivery_limit_policy,
    is_name_clash,
)

_logger = logging.getLogger(__name__)


_ERROR_BACKOFF_SECONDS: Final = 1.0

Connect = Callable[[str, float], BrokerLink]

_MIN_RECONNECT_SECONDS: Final = 0.2
_MAX_RECONNECT_SECONDS: Final = 5.0
_CLOSE_SECONDS: Final = 2.0

_FIRST_WITH_SAFE_QUORUM_QUEUES: Final = (3, 10)
_HINTS: Final = {
    ACCESS_REFUSED: (
        "grant the user this permission, or create the topology separately and set "
        "rabbitmq.topology = trust"
    ),
    NOT_FOUND: "create it, or set rabbitmq.topology = declare",
    PRECONDITION_FAILED: (
        "it exists with different arguments; delete it, or change the group or the setting"
    ),
}


class ReturnedTooOftenError(Exception):
    """A message was requeued repeatedly because its consumer crashed or hung."""

    def __init__(self, returns: int) -> None:
        super().__init__(returns)
        self.returns = returns

    def __str__(self) -> str:
        return (
            f"possible poison message: requeued {self.returns} times without an acknowledgement, "
            f"the last time while handled alone; its consumer crashed or lost the connection"
        )


@attrs.define(eq=False, kw_only=True)
class MessageHandler:
    """Adds poison message detection to ``RetryingHandler``. Thread-safe across aggregates.

    A quorum queue counts how often a message was requeued because its consumer disappeared. After
    ``max_attempts`` requeues, the message is *suspect*: it gets one last attempt, with no other
    handler running. If it is then redelivered as the first message, it must have crashed the
    process and is dead-lettered without another attempt. Messages that were merely requeued along
    with it still get their last attempt.

    Attributes:
        retries: Handles, retries and dead-letters messages.
        delivery_limit: The number of requeues after which the broker dead-letters a message.
    """

    retries: RetryingHandler[ReceivedMessage]
    delivery_limit: int | None = None

    def is_exclusive(self, message: ReceivedMessage) -> bool:
        """Return whether no other message may be handled concurrently with this one.

        A message without an aggregate id could belong to any aggregate.
        """
        return not message.lane or self.is_suspect(message)

    def is_suspect(self, message: ReceivedMessage) -> bool:
        """Return whether the message was requeued often enough to be a possible poison message."""
        return message.returns >= self._max_returns

    def attempt(self, message: ReceivedMessage) -> float | None:
        """Return when to retry the message, or ``None`` to acknowledge it. Never raises."""
        try:
            self._fail_if_poison(message)
            failure = self.retries.attempt(message, is_last=self.is_suspect(message))
        except self.retries.transport_errors as error:
            _logger.warning("%s: could not send its delayed copy; retrying: %s", message, error)
        except BaseException:
            _logger.exception("%s: unexpected error; retrying", message)
        else:
            return None if failure is None else failure.not_before
        return time.monotonic() + _ERROR_BACKOFF_SECONDS

    @property
    def _max_returns(self) -> int:
        """Stay below the broker's limit, which would also hit the healthy prefetched messages."""
        attempts = self.retries.redeliveries.max_attempts
        return attempts if self.delivery_limit is None else min(attempts, self.delivery_limit - 1)

    def _fail_if_poison(self, message: ReceivedMessage) -> None:
        redeliveries = self.retries.redeliveries
        is_poison = message.is_first and message.returns > self._max_returns
        if is_poison and redeliveries.given_up(message.key) is None:
            redeliveries.failed(message.key, ReturnedTooOftenError(message.returns), is_final=True)


def message_handler(
    handle: Callable[[ReceivedMessage, bool], None],
    dead_letter: Callable[[ReceivedMessage, Failure], None],
    config: RabbitMqConfig,
) -> MessageHandler:
    """Create a ``MessageHandler`` with the configured retries."""
    retries = RetryingHandler(
        handle=handle,
        dead_letter=dead_letter,
        redeliveries=Redeliveries(
            max_attempts=config.max_attempts,
            first_pause=config.retry_backoff_base,
            longest_pause=config.retry_backoff_cap,
        ),
        key=lambda message: message.key,
        logger=_logger,
        group=config.consumer_group,
        transport_errors=(NotConnectedError, NotConfirmedError, UndeliverableError),
    )
    return MessageHandler(retries=retries)


@attrs.define(eq=False, kw_only=True)
class Consumer:
    """Consumes the queues of a group until it is closed.

    Attributes:
        group: The consumer group, used in logs and thread names.
        queues: The queue names.
        connect: Opens a connection, given its purpose and a deadline.
        prepare: Declares or checks the topology on a new connection. Returns the broker's
            delivery limit, if any.
        handling: Handles each message.
        prefetch: The maximum number of unacknowledged messages per queue.
        threads: The number of messages that are handled concurrently.
        connect_timeout: The time allowed for connecting.
    """

    group: str
    queues: Sequence[str]
    connect: Connect
    prepare: Callable[[BrokerLink, float], int | None]
    handling: MessageHandler
    prefetch: int
    threads: int
    connect_timeout: dt.timedelta
    _lanes: Lanes = attrs.field(init=False)
    _link: BrokerLink | None = attrs.field(default=None, init=False)
    _session: int = attrs.field(default=0, init=False)
    _has_received: bool = attrs.field(default=False, init=False)
    _to_acknowledge: deque[ReceivedMessage] = attrs.field(factory=deque, init=False, repr=False)
    _reading: threading.Thread | None = attrs.field(default=None, init=False, repr=False)
    _end: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._lanes = Lanes(is_exclusive=self.handling.is_exclusive)

    def check_health(self) -> ComponentHealth:
        """Return the state of the consumer, without a call to the broker."""
        return consumer_health(self._reading, is_reconnecting=self._link is None)

    def start(self, *, with_broker: bool) -> None:
        """Start consuming.

        Args:
            with_broker: Connect now, instead of in the background.

        Raises:
            LinkLostError: The broker is unreachable or rejected a request. Nothing was started.
        """
        if with_broker:
            self._begin_session()
        self._reading = threading.Thread(
            target=self._read, name=f"rabbitmq-{self.group}-reader", daemon=True
        )
        self._reading.start()
        for number in range(1, self.threads + 1):
            threading.Thread(
                target=self._work, name=f"rabbitmq-{self.group}-{number}", daemon=True
            ).start()

    def close(self, *, within: dt.timedelta) -> None:
        """Stop consuming, wait for running handlers, and disconnect. Idempotent.

        Args:
            within: How long to wait for handlers. Unfinished messages are redelivered.
        """
        if self._end.is_set():
            return
        self._lanes.close()
        if self._reading is not None and not self._lanes.is_idle(within=within.total_seconds()):
            _logger.error(
                "consumer of %s: a handler is still running; its message will be redelivered",
                self.group,
            )
        self._end.set()
        link, reading = self._link, self._reading
        if link is not None:
            link.transport.wake()
        if reading is not None and reading is not threading.current_thread():
            reading.join(_CLOSE_SECONDS + self.connect_timeout.total_seconds())

    def _work(self) -> None:
        while (message := self._lanes.take()) is not None:
            until = self.handling.attempt(message)
            if until is not None:
                self._lanes.hold(message, until)
                continue
            self._to_acknowledge.append(message)
            self._lanes.settled(message)
            link = self._link
            if link is not None:
                link.transport.wake()

    def _read(self) -> None:
        """Consume, reconnecting with backoff, until the consumer is closed."""
        backoff = _MIN_RECONNECT_SECONDS
        while not self._end.is_set():
            try:
                if self._link is None:
                    self._begin_session()
                backoff = _MIN_RECONNECT_SECONDS
                self._consume()
            except LinkLostError as lost:
                self._report(lost)
            except Exception:
                _logger.exception("consumer of %s failed; reconnecting", self.group)
            self._end_session()
            self._end.wait(backoff * random.uniform(0.5, 1.0))  # noqa: S311  # jitter
            backoff = min(2 * backoff, _MAX_RECONNECT_SECONDS)

    def _report(self, lost: LinkLostError) -> None:
        if isinstance(lost, LoginRejectedError) or lost.code == ACCESS_REFUSED:
            _logger.error(
                "consumer of %s: %s; check the credentials and permissions", self.group, lost
            )
        else:
            _logger.warning("consumer of %s: %s; reconnecting", self.group, lost)

    def _begin_session(self) -> None:
        """Connect and subscribe to the queues, or raise ``LinkLostError``."""
        deadline = time.monotonic() + self.connect_timeout.total_seconds()
        link = self.connect(f"consumer of {self.group}", deadline)
        try:
            self.handling.delivery_limit = self.prepare(link, deadline)
            self._session += 1
            self._has_received = False
            with link.synchronous(deadline) as channel:
                channel.basic_qos(0, self.prefetch, a_global=False)
                for queue in self.queues:
                    channel.basic_consume(
                        queue,
                        callback=functools.partial(self._receive, queue, self._session),
                        on_cancel=functools.partial(_cancelled, queue),
                    )
        except BaseException:
            link.fail(LinkLostError("the consumer failed to start"))
            raise
        self._link = link
        _logger.info("%s is connected", link.name)

    def _consume(self) -> None:
        """Receive and acknowledge messages until closed, or raise ``LinkLostError``."""
        link = self._link
        while link is not None:
            has_ended = self._end.is_set()
            self._acknowledge(link)
            link.poll()
            link.check()
            if has_ended:
                return
            if not self._to_acknowledge:
                link.transport.wait(link.poll_seconds)

    def _receive(self, queue: str, session: int, message: Any) -> None:  # noqa: ANN401
        is_first, self._has_received = not self._has_received, True
        self._lanes.put(received(message, queue=queue, session=session, is_first=is_first))

    def _acknowledge(self, link: BrokerLink) -> None:
        while self._to_acknowledge and link.failure is None:
            message = self._to_acknowledge.popleft()
            if message.session != self._session:
                _logger.info(
                    "%s was handled, but its connection was lost; it will be redelivered", message
                )
                continue
            with link.synchronous(0.0) as channel:
                channel.basic_ack(message.delivery_tag)

    def _end_session(self) -> None:
        link, self._link = self._link, None
        if link is not None:
            link.close(time.monotonic() + _CLOSE_SECONDS)
        self._lanes.drop()


def _cancelled(queue: str, _: str) -> None:
    raise LinkLostError(
        f"RabbitMQ cancelled the consumer of queue {queue!r}: it was deleted, or its node is down"
    )


@attrs.frozen(kw_only=True)
class GroupPreparation:
    """Declares or checks a group's topology on each new consumer connection."""

    topology: GroupTopology
    mode: TopologyMode

    def prepare(self, link: BrokerLink, deadline: float) -> int | None:
        """Return the broker's default delivery limit if it may apply to the consumed queues.

        Raises:
            LinkLostError: The topology is missing, different or forbidden. The link is closed.
        """
        is_quorum = self.topology.queue_type == "quorum"
        has_limit = is_quorum and link.server_version >= FIRST_WITH_DELIVERY_LIMIT
        limit = DEFAULT_DELIVERY_LIMIT if has_limit else None
        if self.mode is TopologyMode.TRUST:
            return limit
        try:
            self._check_version(link)
            with link.synchronous(deadline) as channel:
                if self.mode is TopologyMode.CHECK:
                    self.topology.check(channel)
                    return limit
                limited = self.topology.declare(channel, lift_delivery_limit=has_limit)
        except LinkLostError as lost:
            raise LinkLostError(f"{lost}{_hint(lost)}", lost.code) from lost
        if limited:
            self._warn_of_delivery_limit(limited, link.connection.virtual_host)
        return limit if set(limited) & set(self.topology.queues) else None

    def check_unused_queues(self, link: BrokerLink, deadline: float) -> None:
        """Check that the group has no queues left from a different ``rabbitmq.queues`` value.

        Raises:
            LinkLostError: Such a queue exists, or the broker did not respond. The link is closed.
        """
        if self.mode is not TopologyMode.DECLARE:
            return
        for queue in self.topology.unused_queues:
            if _exists(link, queue, deadline):
                reason = (
                    f"queue {queue!r} exists, but group {self.topology.group!r} does not consume "
                    f"it with rabbitmq.queues = {self.topology.queue_count}, so its events would "
                    f"never be handled; drain and delete it, or use another consumer group"
                )
                link.fail(LinkLostError(reason))
                raise LinkLostError(reason)

    def _warn_of_delivery_limit(self, queues: list[str], virtual_host: str) -> None:
        _logger.warning(
            "queues %s were declared without x-delivery-limit, so RabbitMQ removes a message, "
            "even a dead letter, that is requeued more than %s times. If they have a policy, "
            "make sure that it sets delivery-limit. Otherwise run: %s",
            ", ".join(queues),
            DEFAULT_DELIVERY_LIMIT,
            delivery_limit_policy(self.topology.group, queues, virtual_host),
        )

    def _check_version(self, link: BrokerLink) -> None:
        version = link.server_version
        if self.topology.queue_type == "quorum" and version < _FIRST_WITH_SAFE_QUORUM_QUEUES:
            reason = (
                f"quorum queues need RabbitMQ 3.10 or newer for safe dead-lettering, got "
                f"{'.'.join(map(str, version))}; upgrade, or set rabbitmq.durability = classic"
            )
            link.fail(LinkLostError(reason))
            raise LinkLostError(reason)


def _exists(link: BrokerLink, queue: str, deadline: float) -> bool:
    """Use a separate channel, because the broker closes it if the queue is missing."""
    with link.synchronous(deadline):
        channel = link.connection.channel()
        try:
            channel.queue_declare(queue, passive=True)
        except NotFound:
            return False
        channel.close()
    return True


def _hint(lost: LinkLostError) -> str:
    if is_name_clash(lost.reason):
        return f"; {NAME_CLASH_FIX}"
    if "x-consistent-hash" in lost.reason:
        return "; enable the plugin rabbitmq_consistent_hash_exchange"
    hint = _HINTS.get(lost.code)
    return f"; {hint}" if hint else ""


@attrs.define(eq=False, kw_only=True)
class GroupConsumer:
    """Assembles a ``Consumer`` with its topology checks, retries and dead letters."""

    config: RabbitMqConfig
    topology: GroupTopology
    connector: Connector
    publisher: ConfirmingPublisher
    consumption: EventConsumption
    _preparation: GroupPreparation = attrs.field(init=False)
    _consumer: Consumer = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        config = self.config
        self._preparation = GroupPreparation(topology=self.topology, mode=config.topology)
        dead_letters = DeadLetters(
            exchange=self.topology.dead_letter, publish=self.publisher.publish_one
        )
        self._consumer = Consumer(
            group=self.topology.group,
            queues=self.topology.queues,
            connect=self.connector.connect,
            prepare=self._preparation.prepare,
            handling=message_handler(self._handle, dead_letters.send, config),
            prefetch=config.prefetch,
            threads=config.consumer_threads,
            connect_timeout=config.connect_timeout,
        )

    def check_health(self) -> ComponentHealth:
        """Return the state of the consumer, without a call to the broker."""
        return self._consumer.check_health()

    def start(self) -> None:
        """Start consuming. The group receives all events that are published from now on.

        Raises:
            RabbitMqStartError: The broker is unreachable or rejected a request.
        """
        is_trusted = self.config.topology is TopologyMode.TRUST
        try:
            if not is_trusted:
                self._check_unused_queues()
            self._consumer.start(with_broker=not is_trusted)
        except LinkLostError as lost:
            raise RabbitMqStartError(f"consumer of {self.topology.group}: {lost}") from lost

    def close(self, *, within: dt.timedelta) -> None:
        """See ``Consumer.close``."""
        self._consumer.close(within=within)

    def _check_unused_queues(self) -> None:
        deadline = time.monotonic() + self.config.connect_timeout.total_seconds()
        link: BrokerLink = self.connector.connect("start", deadline)
        self._preparation.check_unused_queues(link, deadline)
        link.close(deadline)

    def _handle(self, message: ReceivedMessage, is_last: bool) -> None:  # noqa: FBT001  # a callback
        if message.unreadable:
            raise EventDeserializationError(str(message), "properties", message.unreadable)
        self.consumption.handle(
            message.event_type,
            lambda: event_of(message),
            key=message.key,
            final=is_last,
            where=str(message),
        )
