"""Sends messages concurrently, with one attempt each.

The client's ``send`` and ``send_async`` keep retrying after their caller has timed out. Combined
with the outbox's retries, that would reorder events. So each send is one gRPC call with one
deadline, on the client's channel and I/O thread.
"""

import asyncio
import datetime as dt
import enum
import os
import threading
import time
from collections.abc import Sequence
from concurrent.futures import CancelledError, Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from concurrent.futures import wait as wait_for
from contextlib import suppress
from typing import Any

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.events.cluster_health import ClusterHealth
from pragmatic_ddd_rocketmq_grpc.client import (
    ChannelRenewal,
    ClientLibrary,
    Connection,
    shut_down,
    whole_seconds,
)
from pragmatic_ddd_rocketmq_grpc.errors import (
    OK,
    SEND_ERRORS,
    NoRouteError,
    NotAvailableError,
    NotConfirmedError,
    RocketMqGrpcStartError,
    SendError,
    UndeliverableError,
    failure,
    name_of,
    status_error,
)
from pragmatic_ddd_rocketmq_grpc.messages import OutgoingMessage
from pragmatic_ddd_rocketmq_grpc.topology import Routes

_logger = get_logger(__name__)

_MIN_SEND_SECONDS = 0.05

_MARGIN = dt.timedelta(seconds=1)  # for scheduling delays
NO_TOPIC = "pragmatic-ddd-is-anybody-there"


@attrs.frozen(kw_only=True)
class SendReceipt:
    """The id and offset of a stored message. The response does not identify the queue."""

    message_id: str
    queue_offset: int


@attrs.frozen
class Send:
    """A message with its proxy address, its protobuf request and, if known, its broker's name."""

    message: OutgoingMessage
    address: Any
    request: Any
    broker: str


@attrs.frozen(kw_only=True)
class Sender:
    """Sends through one client, with at most ``window`` messages of a call in flight."""

    connection: Connection
    client: Any
    channels: ChannelRenewal
    health: ClusterHealth
    window: int

    async def send_all(
        self, sends: Sequence[Send], deadline: float
    ) -> list[SendReceipt | SendError]:
        """Send messages of different groups, and return their results in order."""
        window = asyncio.Semaphore(self.window)

        async def sent(send: Send) -> SendReceipt | SendError:
            async with window:
                return await self._send_if_available(send, deadline)

        return list(await asyncio.gather(*map(sent, sends)))

    async def _send_if_available(self, send: Send, deadline: float) -> SendReceipt | SendError:
        broker, topic = send.broker, send.message.topic
        if not self.health.allows_send(broker, topic):
            return NoRouteError(
                f"not sent, because broker {broker} has not confirmed recent messages"
            )
        result = await self._send_one(send, deadline)
        if isinstance(result, SendReceipt):
            self.health.record_confirmation(broker)
        elif isinstance(result, NotConfirmedError) and self.health.record_failure(broker, topic):
            return NoRouteError(f"broker {broker}: {result}")
        return result

    async def _send_one(self, send: Send, deadline: float) -> SendReceipt | SendError:
        seconds = min(self.connection.timeout.total_seconds(), deadline - time.monotonic())
        where = f"topic {send.message.topic} at {send.address}"
        if seconds < _MIN_SEND_SECONDS:
            return NotAvailableError(
                f"not sent, because earlier sends used up the timeout ({where})"
            )
        try:
            response = await self.connection.stub(self.client, send.address).SendMessage(
                send.request, metadata=self.client.sign(), timeout=seconds
            )
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            return NotConfirmedError(f"the connection was closed meanwhile ({where})")
        except Exception as error:  # noqa: BLE001 - gRPC's, or the client's
            self.channels.failed(send.address)
            return failure(error, where)
        self.channels.responded(send.address)
        return self._result(response, where)

    def _result(self, response: Any, where: str) -> SendReceipt | SendError:  # noqa: ANN401
        protocol = self.connection.library.protocol
        entry = response.entries[0] if response.entries else None
        for status in (response.status, *([] if entry is None else [entry.status])):
            code = name_of(protocol, status.code)
            if code != OK:
                return status_error(code, status.message, where)
        if entry is None:
            return NotConfirmedError(f"the response has no receipt ({where})")
        return SendReceipt(message_id=entry.message_id, queue_offset=entry.offset)


def send_request(library: ClientLibrary, message: OutgoingMessage, namespace: str) -> Any:  # noqa: ANN401
    """Return the protobuf request that sends one message."""
    protocol = library.protocol
    request = protocol.SendMessageRequest()
    sent = request.messages.add()
    sent.topic.name = message.topic
    sent.topic.resource_namespace = namespace
    sent.body = message.body
    sent.user_properties.update({name: text for name, text in message.properties.items() if text})
    system = sent.system_properties
    system.message_id = library.message_ids().next_message_id()
    system.body_encoding = protocol.Encoding.IDENTITY
    system.born_timestamp.GetCurrentTime()
    system.tag = message.tag
    system.keys.append(message.key)
    if message.deliver_at is not None:
        system.message_type = protocol.MessageType.DELAY
        system.delivery_timestamp.FromDatetime(message.deliver_at)
    else:
        system.message_type = protocol.MessageType.FIFO
        system.message_group = message.message_group or ""
    return request


class _State(enum.Enum):
    NEW = "not started"
    RUNNING = "running"
    CLOSING = "being shut down"
    CLOSED = "shut down"


def longest_call(timeout: dt.timedelta) -> dt.timedelta:
    """Return the maximum duration of ``Producer.send`` and ``send_many``.

    It allows one timeout for a route lookup, two for sending because a batch may exceed one window,
    and a margin.
    """
    return whole_seconds(timeout) + timeout * 2 + _MARGIN


@attrs.define(eq=False, kw_only=True)
class Producer:
    """Sends messages, with at most ``window`` in flight per call. Thread-safe."""

    connection: Connection
    window: int
    _state: _State = attrs.field(default=_State.NEW, init=False)
    _client: Any = attrs.field(default=None, init=False, repr=False)
    _routes: Routes | None = attrs.field(default=None, init=False, repr=False)
    _sender: Sender | None = attrs.field(default=None, init=False, repr=False)
    _in_flight: set[Future[Any]] = attrs.field(factory=set, init=False, repr=False)
    # Reentrant: a signal handler may close it while the main thread is just using it.
    _lock: threading.RLock = attrs.field(factory=threading.RLock, init=False, repr=False)
    _pid: int = attrs.field(factory=os.getpid, init=False)

    def start(self) -> None:
        """Create the client. The proxy need not be reachable yet.

        Raises:
            RocketMqGrpcStartError: The producer, or any client before a fork, was already started.
        """
        with self._lock:
            if self._state is not _State.NEW:
                raise RocketMqGrpcStartError(f"the producer is {self._state.value}")
            self._client = self.connection.started_producer()
            self._routes = Routes(connection=self.connection, client=self._client)
            self._sender = Sender(
                connection=self.connection,
                client=self._client,
                channels=ChannelRenewal(connection=self.connection, client=self._client),
                health=self._routes.health,
                window=self.window,
            )
            self._pid = os.getpid()
            self._state = _State.RUNNING

    def send(self, message: OutgoingMessage) -> SendReceipt:
        """Send one message and wait for its confirmation, or raise a ``SendError``.

        Sends of the same message group must not overlap, or they can be reordered.
        """
        (result,) = self.send_many([message])
        if isinstance(result, SendReceipt):
            return result
        raise result

    def send_many(self, messages: Sequence[OutgoingMessage]) -> list[SendReceipt | SendError]:
        """Send messages of different groups, and return a receipt or an error for each."""
        if not messages:
            return []
        timeout = self.connection.timeout
        deadline = time.monotonic() + (longest_call(timeout) - _MARGIN).total_seconds()
        addressed = self._addressed(messages, deadline - timeout.total_seconds())
        sends = [send for send in addressed if isinstance(send, Send)]
        results = iter(self._send_all(sends, deadline))
        return [next(results) if isinstance(send, Send) else send for send in addressed]

    def check(self, topics: Sequence[str]) -> None:
        """Raise a ``SendError`` unless the proxy responds and has these topics."""
        routes, obstacle = self._obstacle()
        if routes is None:
            raise obstacle
        for topic in topics:
            routes.readable(topic)
        if not topics:
            with suppress(UndeliverableError):  # any response will do
                routes.readable(NO_TOPIC)

    def close(self, *, within: dt.timedelta) -> bool:
        """Reject new sends, wait for in-flight ones, and shut the client down. Idempotent.

        Args:
            within: How long to wait for sends. The client's shutdown may take 10 s more.

        Returns:
            Whether the client has shut down.
        """
        if self._pid != os.getpid():
            return False
        with self._lock:
            if self._state is _State.NEW:
                self._state = _State.CLOSED
            if self._state is not _State.RUNNING:
                return self._state is _State.CLOSED
            self._state = _State.CLOSING
            in_flight = set(self._in_flight)
        left = wait_for(in_flight, timeout=within.total_seconds()).not_done
        for future in left:
            future.cancel()
        is_down = shut_down(self._client)
        if not is_down:
            _logger.error("the producer did not shut down in time; its threads keep running")
        self._state = _State.CLOSED
        return is_down

    def _addressed(
        self, messages: Sequence[OutgoingMessage], deadline: float
    ) -> list[Send | SendError]:
        """Resolve each message's route. A failed lookup is not repeated within the batch."""
        routes, obstacle = self._obstacle()
        if routes is None:
            return [obstacle] * len(messages)
        errors: dict[str, SendError] = {}
        addressed: list[Send | SendError] = []
        for message in messages:
            try:
                if message.topic in errors:
                    raise errors[message.topic]
                addressed.append(self._addressed_one(routes, message, deadline))
            except SEND_ERRORS as error:
                errors[message.topic] = error
                addressed.append(error)
        return addressed

    def _addressed_one(self, routes: Routes, message: OutgoingMessage, deadline: float) -> Send:
        address = routes.address(message.topic, message.message_group, deadline=deadline)
        library = self.connection.library
        request = send_request(library, message, self.connection.namespace)
        group = message.message_group
        if message.allow_normal_topic and not routes.is_fifo(message.topic):
            system, group = request.messages[0].system_properties, None
            system.message_type = library.protocol.MessageType.NORMAL
            system.ClearField("message_group")
        broker = routes.broker(message.topic, group, address)
        return Send(message, address, request, broker)

    def _send_all(
        self, sends: Sequence[Send], deadline: float
    ) -> Sequence[SendReceipt | SendError]:
        if not sends:
            return []
        with self._lock:
            if self._state is not _State.RUNNING or self._sender is None:
                _, obstacle = self._obstacle()
                return [obstacle] * len(sends)
            future = self.connection.run(self._sender.send_all(sends, deadline))
            self._in_flight.add(future)
            future.add_done_callback(self._in_flight.discard)
        remaining = deadline - time.monotonic() + _MARGIN.total_seconds()
        try:
            return future.result(max(0.0, remaining))
        except FutureTimeoutError:
            future.cancel()
            return [NotConfirmedError("no response in time")] * len(sends)
        except CancelledError:
            return [NotConfirmedError("the producer was shut down meanwhile")] * len(sends)

    def _obstacle(self) -> tuple[Routes | None, NotAvailableError]:
        """Return the routes, or the reason why nothing can be sent. Takes no lock."""
        if self._pid != os.getpid():
            return None, NotAvailableError(
                f"the producer was created before a fork, in process {self._pid}; create it "
                f"in the worker"
            )
        error = NotAvailableError(f"the producer is {self._state.value}")
        return (self._routes if self._state is _State.RUNNING else None), error
