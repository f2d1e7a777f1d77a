"""Asks the proxy for messages, and tells it what became of them.

A proxy that was restarted has forgotten its clients and answers each request with code 50001; the
client itself tells it again after ten minutes. So after ten such answers in a row the client is
made anew. The first request after a start may be answered like that, too: it was too early.

The calls of the protocol by which a consumer asks for messages, and says what became of them.

Each is made once, with one deadline, on the client's own connection. They run on the thread that
all clients of a process share.

Notices that the thread of the clients stood still: its process was stopped, or starved.

    looks     |   |   |                                   |   |   |   |   |   |
                      └── stopped, for all that is known ─┘
    arrivals        fresh            since the last look before it        fresh

A message that has waited at the connection for so long may be another process's by now.
"""

import asyncio
import datetime as dt
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Final

import attrs

from pragmatic_ddd_rocketmq_grpc.client import Connection, shut_down
from pragmatic_ddd_rocketmq_grpc.errors import (
    DEAF,
    NO_LONGER_OURS,
    NO_MESSAGE,
    OK,
    NotAvailableError,
    grpc_code_of,
    name_of,
    text_of,
)
from pragmatic_ddd_rocketmq_grpc.messages import HeldMessage, held
from pragmatic_ddd_rocketmq_grpc.topology import Routes

_logger = logging.getLogger(__name__)

_LOOK_EVERY_SECONDS: Final = 0.25
_SHORTEST_SECONDS: Final = 0.75
_LOOKS_UNTIL_FRESH: Final = 4
_MOST_IN_A_ROW: Final = 3  # else a thread that is always late would take all for lost


@attrs.define(eq=False)
class Standstill:
    """What is known of standstills. For one thread.

    Attributes:
        clock: Reads the monotonic clock.
    """

    clock: Callable[[], float] = time.monotonic
    _looked_at: float = attrs.field(init=False)
    _begun: float = attrs.field(default=0.0, init=False)
    _in_a_row: int = attrs.field(default=0, init=False)
    _looks_until_fresh: int = attrs.field(default=0, init=False)

    def __attrs_post_init__(self) -> None:
        self._looked_at = self.clock()

    async def watch(self) -> None:
        """Look again and again, until it is cancelled."""
        while True:
            await asyncio.sleep(_LOOK_EVERY_SECONDS)
            self.look()

    def look(self) -> None:
        """Note that the thread is alive."""
        now = self.clock()
        if now - self._looked_at > _SHORTEST_SECONDS:
            self._note(self._looked_at)
        elif self._looks_until_fresh:
            self._looks_until_fresh -= 1
        self._looked_at = now

    def arrival(self) -> float:
        """Return since when what arrives now may have been here, as a reading of the clock."""
        self.look()
        return self._begun if self._looks_until_fresh else self._looked_at

    def _note(self, begun: float) -> None:
        """Note a standstill; of several in a row the first one counts."""
        is_another = self._looks_until_fresh > 0 and self._in_a_row < _MOST_IN_A_ROW
        self._in_a_row = self._in_a_row + 1 if is_another else 1
        if not is_another:
            self._begun = begun
        self._looks_until_fresh = _LOOKS_UNTIL_FRESH


_SHORTEST_POLL: Final = dt.timedelta(seconds=5)  # a proxy waits for so long, whatever it is told
_EVERYTHING: Final = "*"  # members of a group must subscribe alike, also in a rolling deploy


class ReceivingError(Exception):
    """The proxy did not do what was asked of it.

    Attributes:
        code: Its code, or gRPC's.
        text: What it says.
    """

    def __init__(self, code: str, text: str) -> None:
        super().__init__(code, text)
        self.code = code
        self.text = text

    def __str__(self) -> str:
        return f"{self.code}: {self.text}"

    @property
    def is_deaf(self) -> bool:
        """Whether the proxy may have forgotten this client."""
        return self.code == DEAF

    @property
    def is_broker_down(self) -> bool:
        """Whether the proxy works but cannot connect to the broker."""
        return self.code == DEAF and "RemotingConnectException" in self.text

    @property
    def is_too_late(self) -> bool:
        """Whether the message is no longer this process's, so that asking again is useless."""
        return self.code == NO_LONGER_OURS


@attrs.frozen
class Batch:
    """What one request has brought.

    Attributes:
        messages: In the order of each queue; empty where none came in time.
        arrived_at: Reading of the monotonic clock; from then on, at the latest, they are ours.
    """

    messages: Sequence[HeldMessage]
    arrived_at: float


@attrs.frozen(kw_only=True)
class ConsumerCalls:
    """Makes the calls for a consumer group; the client is whichever the group has now.

    Attributes:
        connection: How to reach the proxy.
        group: The consumer group.
        invisible_time: How long a message that was given out is nobody else's.
        long_poll: How long a request waits for messages; the proxy's own bounds are 5 s and 20 s.
    """

    connection: Connection
    group: str
    invisible_time: dt.timedelta
    long_poll: dt.timedelta

    @property
    def longest_poll(self) -> dt.timedelta:
        """How long a request may be under way; without the way to the proxy and back."""
        return max(self.long_poll, _SHORTEST_POLL)

    async def receive(self, client: Any, topic: str, queue: Any, most: int) -> Batch:  # noqa: ANN401
        """Ask a broker for messages, and wait for some.

        Raises:
            ReceivingError: None came, and not because there are none.
        """
        protocol = self.connection.library.protocol
        request = protocol.ReceiveMessageRequest()
        request.group.name = self.group
        request.group.resource_namespace = self.connection.namespace
        request.message_queue.CopyFrom(queue.message_queue0())
        request.filter_expression.type = protocol.FilterType.TAG
        request.filter_expression.expression = _EVERYTHING
        request.batch_size = most
        request.invisible_duration.FromTimedelta(self.invisible_time)
        request.long_polling_timeout.FromTimedelta(self.long_poll)
        request.auto_renew = False
        broker = request.message_queue.broker.name
        seconds = (self.longest_poll + self.connection.timeout).total_seconds()
        found: list[HeldMessage] = []
        status, call = None, None
        standstill = Standstill()
        watching = asyncio.ensure_future(standstill.watch())
        try:
            call = self.connection.stub(client, queue.endpoints).ReceiveMessage(
                request, metadata=client.sign(), timeout=seconds
            )
            async for response in call:
                if response.HasField("status"):
                    status = response.status
                elif response.HasField("message"):
                    found.append(held(response.message, broker, queue.endpoints))
        except asyncio.CancelledError:
            if call is not None:
                call.cancel()
            raise
        except Exception as error:
            if not found:  # those that came are this process's, whatever became of the rest
                raise _error_of(error) from error
        finally:
            watching.cancel()
        if status is not None:
            self._check(status, allowed=(OK, NO_MESSAGE))
        return Batch(found, standstill.arrival())

    async def acknowledge(self, client: Any, message: HeldMessage) -> None:  # noqa: ANN401
        """Tell that a message is done with.

        Raises:
            ReceivingError: The proxy did not confirm it.
        """
        request = self.connection.library.protocol.AckMessageRequest()
        request.group.name = self.group
        request.group.resource_namespace = self.connection.namespace
        request.topic.name = message.message.topic
        request.topic.resource_namespace = self.connection.namespace
        entry = request.entries.add()
        entry.message_id = message.message.message_id
        entry.receipt_handle = message.receipt_handle
        response = await self._asked(client, message, "AckMessage", request)
        for each in (response.status, *(entry.status for entry in response.entries)):
            self._check(each)

    async def extend(self, client: Any, message: HeldMessage, by: dt.timedelta) -> None:  # noqa: ANN401
        """Have a message be nobody else's for a time from now on, and note its new handle.

        Raises:
            ReceivingError: The proxy did not confirm it.
        """
        request = self.connection.library.protocol.ChangeInvisibleDurationRequest()
        request.group.name = self.group
        request.group.resource_namespace = self.connection.namespace
        request.topic.name = message.message.topic
        request.topic.resource_namespace = self.connection.namespace
        request.message_id = message.message.message_id
        request.receipt_handle = message.receipt_handle
        request.invisible_duration.FromTimedelta(by)
        response = await self._asked(client, message, "ChangeInvisibleDuration", request)
        self._check(response.status)
        message.receipt_handle = response.receipt_handle or message.receipt_handle

    async def _asked(self, client: Any, message: HeldMessage, call: str, request: Any) -> Any:  # noqa: ANN401
        try:
            stub = self.connection.stub(client, message.address)
            seconds = self.connection.timeout.total_seconds()
            return await getattr(stub, call)(request, metadata=client.sign(), timeout=seconds)
        except Exception as error:
            raise _error_of(error) from error

    def _check(self, status: Any, *, allowed: Sequence[str] = (OK,)) -> None:  # noqa: ANN401
        code = name_of(self.connection.library.protocol, status.code)
        if code not in allowed:
            raise ReceivingError(code, status.message)


def _error_of(error: Exception) -> ReceivingError:
    return ReceivingError(grpc_code_of(error) or type(error).__name__, text_of(error))


_DEAF_ANSWERS: Final = 10


@attrs.define(eq=False, kw_only=True)
class Receiver:
    """A client of a consumer group. Safe to use from many threads.

    Attributes:
        connection: How to reach the proxy.
        group: The consumers that share the messages among them.
        topics: What is consumed.
        invisible_time: How long a message that was given out is nobody else's.
        long_poll: How long a request waits for messages; the proxy's own bounds are 5 s and 20 s.
    """

    connection: Connection
    group: str
    topics: Sequence[str]
    invisible_time: dt.timedelta
    long_poll: dt.timedelta
    _calls: ConsumerCalls = attrs.field(init=False, repr=False)
    _client: Any = attrs.field(default=None, init=False, repr=False)
    _routes: Routes | None = attrs.field(default=None, init=False, repr=False)
    _settings: Any = attrs.field(default=None, init=False, repr=False)
    _told: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)
    _deaf_answers: int = attrs.field(default=0, init=False)
    _is_closed: bool = attrs.field(default=False, init=False)
    _lock: "threading.RLock" = attrs.field(factory=threading.RLock, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._calls = ConsumerCalls(
            connection=self.connection,
            group=self.group,
            invisible_time=self.invisible_time,
            long_poll=self.long_poll,
        )

    @property
    def longest_poll(self) -> dt.timedelta:
        """How long a request may be under way; without the way to the proxy and back."""
        return self._calls.longest_poll

    def start(self) -> None:
        """Make the client; the proxy may come later.

        Raises:
            RocketMqGrpcStartError: A client was made before this process was forked.
        """
        client = self._started_client()
        with self._lock:
            self._client = client
            self._routes = Routes(connection=self.connection, client=client)

    def is_ordered(self, *, within: dt.timedelta = dt.timedelta()) -> bool | None:
        """Say whether the group gets the messages of a queue one after the other.

        Args:
            within: How long to wait for the proxy to say so.

        Returns:
            ``None`` where the proxy has not said it yet.
        """
        if not self._told.wait(within.total_seconds()):
            return None
        return bool(self._settings.subscription.fifo)

    def sources(self, topic: str) -> Mapping[str, Any]:
        """Return where a topic's messages are asked for, by the name of the broker.

        Raises:
            RefusedForNowError: There is no such topic, or it may not be read.
            NotAvailableError: The proxy does not answer, or this was closed.
            NotConfirmedError: It does not say why.
        """
        routes = self._routes
        if routes is None or self._is_closed:
            raise NotAvailableError("it is not running")
        return routes.readable(topic)

    def receive(self, topic: str, queue: Any, most: int) -> "Future[Batch]":  # noqa: ANN401
        """Ask a broker for messages of a topic, and wait for some in the background.

        Args:
            topic: Name of the topic.
            queue: Any queue of it at that broker, of ``sources``.
            most: Upper bound of how many.

        Returns:
            What it has brought, or raises ``ReceivingError``.
        """
        return self.connection.run(self._calls.receive(self._client, topic, queue, most))

    def acknowledge(self, message: HeldMessage) -> "Future[None]":
        """Tell the proxy that a message is done with; the future raises ``ReceivingError``."""
        return self.connection.run(self._calls.acknowledge(self._client, message))

    def extend(self, message: HeldMessage, invisible_time: dt.timedelta) -> "Future[None]":
        """Have a message be nobody else's for a time from now on, and note its new handle.

        The future raises ``ReceivingError``.
        """
        return self.connection.run(self._calls.extend(self._client, message, invisible_time))

    def heard(self) -> None:
        """Note that the proxy knows this client."""
        self._deaf_answers = 0

    def failed(self, error: ReceivingError) -> None:
        """Note that a request for messages failed; make the client anew when it must be."""
        with self._lock:
            self._deaf_answers = self._deaf_answers + 1 if error.is_deaf else 0
            if self._deaf_answers < _DEAF_ANSWERS or self._is_closed:
                return
            self._deaf_answers = 0
        _logger.warning(
            "group %s: the proxy has answered %s times with code 50001; a new client is made",
            self.group,
            _DEAF_ANSWERS,
        )
        self.renew()

    def renew(self) -> None:
        """Make the client anew; what it has under way ends by itself."""
        with self._lock:
            former = self._client
        client = self._started_client()
        with self._lock:
            is_late = self._is_closed or self._client is not former
            if not is_late:
                self._client = client
                self._routes = Routes(connection=self.connection, client=client)
        left = client if is_late else former
        threading.Thread(target=shut_down, args=(left,), daemon=True).start()

    def close(self) -> bool:
        """Shut the client down, once; say whether that is done. A second call does nothing."""
        with self._lock:
            client, was_closed = self._client, self._is_closed
            self._is_closed = True
        return True if client is None or was_closed else shut_down(client)

    def _started_client(self) -> Any:  # noqa: ANN401 - the client ships no types
        self._told.clear()
        client = self.connection.new_consumer(self.group, self.topics, self.long_poll)
        client.reset_setting = self._take_settings  # as a subclass would be told
        client.startup()
        return client

    def _take_settings(self, settings: Any) -> None:  # noqa: ANN401 - the client ships no types
        self._settings = settings
        self._told.set()
