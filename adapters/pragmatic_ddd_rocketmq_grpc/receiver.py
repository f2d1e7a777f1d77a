"""The consumer's gRPC calls: receive, acknowledge, and extend the invisible time.

Each call is made once, with one deadline, on the client's channel and I/O thread.

A restarted proxy has lost its clients' settings and responds with code 50001 until the client
resends them, ten minutes later. So the client is replaced after ten such responses in a row. A
single one is normal directly after startup.
"""

import asyncio
import datetime as dt
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Final

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.threads import start_thread
from pragmatic_ddd_rocketmq_grpc.client import Connection, shut_down
from pragmatic_ddd_rocketmq_grpc.errors import (
    INTERNAL_ERROR,
    LEASE_EXPIRED,
    NO_MESSAGE,
    OK,
    NotAvailableError,
    grpc_code_of,
    name_of,
    text_of,
)
from pragmatic_ddd_rocketmq_grpc.messages import HeldMessage, held
from pragmatic_ddd_rocketmq_grpc.topology import Routes, is_assigned_unordered

_logger = get_logger(__name__)

_TICK_SECONDS: Final = 0.25
_MIN_STALL_SECONDS: Final = 0.75
_TICKS_UNTIL_FRESH: Final = 4
_MAX_STALLS_IN_A_ROW: Final = (
    3  # or a thread that is always late would treat every lease as expired
)

_MIN_POLL: Final = dt.timedelta(seconds=5)  # the proxy's minimum
_EVERYTHING: Final = "*"  # a group's filters must match, even during a rolling deploy

_MAX_UNREGISTERED: Final = 10


@attrs.define(eq=False)
class StallDetector:
    """Detects that the I/O thread was suspended or starved. Not thread-safe.

    A message that waited in the socket during a stall may already belong to another process, so
    its lease is counted from the start of the stall.
    """

    clock: Callable[[], float] = time.monotonic
    _ticked_at: float = attrs.field(init=False)
    _begun: float = attrs.field(default=0.0, init=False)
    _in_a_row: int = attrs.field(default=0, init=False)
    _ticks_until_fresh: int = attrs.field(default=0, init=False)

    def __attrs_post_init__(self) -> None:
        self._ticked_at = self.clock()

    async def watch(self) -> None:
        """Call ``tick`` periodically until cancelled."""
        while True:
            await asyncio.sleep(_TICK_SECONDS)
            self.tick()

    def tick(self) -> None:
        """Record that the thread is running."""
        now = self.clock()
        if now - self._ticked_at > _MIN_STALL_SECONDS:
            self._note(self._ticked_at)
        elif self._ticks_until_fresh:
            self._ticks_until_fresh -= 1
        self._ticked_at = now

    def arrival(self) -> float:
        """Return the earliest time at which a message that is read now could have arrived."""
        self.tick()
        return self._begun if self._ticks_until_fresh else self._ticked_at

    def _note(self, begun: float) -> None:
        """Record a stall. Consecutive stalls count from the first."""
        is_another = self._ticks_until_fresh > 0 and self._in_a_row < _MAX_STALLS_IN_A_ROW
        self._in_a_row = self._in_a_row + 1 if is_another else 1
        if not is_another:
            self._begun = begun
        self._ticks_until_fresh = _TICKS_UNTIL_FRESH


class ReceivingError(Exception):
    """A consumer call failed, with the proxy's or gRPC's status code and message."""

    def __init__(self, code: str, text: str) -> None:
        super().__init__(code, text)
        self.code = code
        self.text = text

    def __str__(self) -> str:
        return f"{self.code}: {self.text}"

    @property
    def is_unregistered(self) -> bool:
        """Whether the proxy may have forgotten this client."""
        return self.code == INTERNAL_ERROR and not self.is_broker_down

    @property
    def is_broker_down(self) -> bool:
        """Whether the proxy works but cannot connect to the broker."""
        return self.code == INTERNAL_ERROR and "RemotingConnectException" in self.text

    @property
    def is_too_late(self) -> bool:
        """Whether the message's lease has expired, so that a retry cannot succeed."""
        return self.code == LEASE_EXPIRED


@attrs.frozen
class ReceivedBatch:
    """The messages of one receive call, in queue order, and the start of their lease."""

    messages: Sequence[HeldMessage]
    arrived_at: float


@attrs.frozen(kw_only=True)
class ConsumerCalls:
    """Builds and sends a group's requests. The client is an argument, as it can be replaced."""

    connection: Connection
    group: str
    invisible_time: dt.timedelta
    long_poll: dt.timedelta

    @property
    def longest_poll(self) -> dt.timedelta:
        """The maximum duration of a receive call, excluding network time."""
        return max(self.long_poll, _MIN_POLL)

    async def receive(self, client: Any, topic: str, queue: Any, limit: int) -> ReceivedBatch:  # noqa: ANN401
        """Long-poll one broker, or raise ``ReceivingError``."""
        protocol = self.connection.library.protocol
        request = protocol.ReceiveMessageRequest()
        request.group.name = self.group
        request.group.resource_namespace = self.connection.namespace
        request.message_queue.CopyFrom(queue.message_queue0())
        request.filter_expression.type = protocol.FilterType.TAG
        request.filter_expression.expression = _EVERYTHING
        request.batch_size = limit
        request.invisible_duration.FromTimedelta(self.invisible_time)
        request.long_polling_timeout.FromTimedelta(self.long_poll)
        request.auto_renew = False
        broker = request.message_queue.broker.name
        seconds = (self.longest_poll + self.connection.timeout).total_seconds()
        found: list[HeldMessage] = []
        status, call = None, None
        stalls = StallDetector()
        watching = asyncio.ensure_future(stalls.watch())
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
            if not found:  # messages that arrived before the error are leased to this process
                raise _error_of(error) from error
        finally:
            watching.cancel()
        if status is not None:
            self._check(status, allowed=(OK, NO_MESSAGE))
        return ReceivedBatch(found, stalls.arrival())

    async def acknowledge(self, client: Any, message: HeldMessage) -> None:  # noqa: ANN401
        """Acknowledge a message, or raise ``ReceivingError``."""
        request = self.connection.library.protocol.AckMessageRequest()
        request.group.name = self.group
        request.group.resource_namespace = self.connection.namespace
        request.topic.name = message.message.queue.topic
        request.topic.resource_namespace = self.connection.namespace
        entry = request.entries.add()
        entry.message_id = message.message.message_id
        entry.receipt_handle = message.receipt_handle
        response = await self._call(client, message, "AckMessage", request)
        for status in (response.status, *(entry.status for entry in response.entries)):
            self._check(status)

    async def extend(self, client: Any, message: HeldMessage, by: dt.timedelta) -> None:  # noqa: ANN401
        """Set the invisible time and update the receipt handle, or raise ``ReceivingError``."""
        request = self.connection.library.protocol.ChangeInvisibleDurationRequest()
        request.group.name = self.group
        request.group.resource_namespace = self.connection.namespace
        request.topic.name = message.message.queue.topic
        request.topic.resource_namespace = self.connection.namespace
        request.message_id = message.message.message_id
        request.receipt_handle = message.receipt_handle
        request.invisible_duration.FromTimedelta(by)
        response = await self._call(client, message, "ChangeInvisibleDuration", request)
        self._check(response.status)
        message.receipt_handle = response.receipt_handle or message.receipt_handle

    async def _call(self, client: Any, message: HeldMessage, call: str, request: Any) -> Any:  # noqa: ANN401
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


@attrs.define(eq=False, kw_only=True)
class Receiver:
    """A consumer group's client. Thread-safe. Its futures raise ``ReceivingError``."""

    connection: Connection
    group: str
    topics: Sequence[str]
    invisible_time: dt.timedelta
    long_poll: dt.timedelta
    _calls: ConsumerCalls = attrs.field(init=False, repr=False)
    _client: Any = attrs.field(default=None, init=False, repr=False)
    _routes: Routes | None = attrs.field(default=None, init=False, repr=False)
    _settings: Any = attrs.field(default=None, init=False, repr=False)
    _has_settings: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)
    _unregistered_count: int = attrs.field(default=0, init=False)
    _is_closed: bool = attrs.field(default=False, init=False)
    _lock: threading.RLock = attrs.field(factory=threading.RLock, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._calls = ConsumerCalls(
            connection=self.connection,
            group=self.group,
            invisible_time=self.invisible_time,
            long_poll=self.long_poll,
        )

    @property
    def longest_poll(self) -> dt.timedelta:
        """The maximum duration of a receive call, excluding network time."""
        return self._calls.longest_poll

    @property
    def max_delivery_attempts(self) -> int | None:
        """How often the proxy delivers a message at most, if it has reported that."""
        return (self._settings and self._settings.backoff_policy.max_attempts) or None

    def start(self) -> None:
        """Create the client. The proxy need not be reachable yet."""
        client = self._started_client()
        with self._lock:
            self._client = client
            self._routes = Routes(connection=self.connection, client=client)

    def is_ordered(self, *, within: dt.timedelta = dt.timedelta()) -> bool | None:
        """Return whether the group is orderly, or ``None`` if no settings arrive in time."""
        if not self._has_settings.wait(within.total_seconds()):
            return None
        return bool(self._settings.subscription.fifo)

    def seems_missing(self) -> bool:
        """Return whether the proxy, which has sent no settings, treats the group as unordered.

        RocketMQ 5.5 sends no settings for a group that does not exist, and the client does not
        pass on its error.
        """
        topic = next((topic for topic in self.topics if self.known_sources(topic)), None)
        if topic is None:
            return False
        return is_assigned_unordered(self.connection, self._client, topic, self.group)

    def sources(self, topic: str) -> Mapping[str, Any]:
        """Return one readable queue per broker of a topic, or raise a ``SendError``."""
        routes = self._routes
        if routes is None or self._is_closed:
            raise NotAvailableError("the consumer is not running")
        return routes.readable(topic)

    def known_sources(self, topic: str) -> Mapping[str, Any]:
        """Like ``sources``, but never block or raise. If it is empty, call ``look_up``."""
        return {} if self._routes is None else self._routes.known_readable(topic)

    def look_up(self, topic: str) -> Future[ReceivedBatch]:
        """Start fetching a topic's route. The result is an empty batch, or a ``SendError``."""
        future: Future[ReceivedBatch] = Future()

        def fetch() -> None:
            try:
                self.sources(topic)
                future.set_result(ReceivedBatch((), time.monotonic()))
            except Exception as error:  # noqa: BLE001  # the caller gets it
                future.set_exception(error)

        start_thread(f"route of {topic}", fetch)  # the client's lookup blocks
        return future

    def receive(self, topic: str, queue: Any, limit: int) -> Future[ReceivedBatch]:  # noqa: ANN401
        """Start a long poll of the broker that has ``queue``."""
        return self.connection.run(self._calls.receive(self._client, topic, queue, limit))

    def acknowledge(self, message: HeldMessage) -> Future[None]:
        """Start acknowledging a message."""
        return self.connection.run(self._calls.acknowledge(self._client, message))

    def extend(self, message: HeldMessage, invisible_time: dt.timedelta) -> Future[None]:
        """Start setting a message's invisible time, counted from now."""
        return self.connection.run(self._calls.extend(self._client, message, invisible_time))

    def succeeded(self) -> None:
        """Record a successful receive call."""
        self._unregistered_count = 0

    def failed(self, error: ReceivingError) -> None:
        """Record a failed receive call, and replace the client if the proxy has forgotten it."""
        if error.is_broker_down:
            return
        with self._lock:
            self._unregistered_count = self._unregistered_count + 1 if error.is_unregistered else 0
            if self._unregistered_count < _MAX_UNREGISTERED or self._is_closed:
                return
            self._unregistered_count = 0
        _logger.warning(
            "group %s: the proxy responded %s times with code 50001; replacing the client",
            self.group,
            _MAX_UNREGISTERED,
        )
        self.renew()

    def renew(self) -> None:
        """Replace the client. The old one is shut down in the background."""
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
        """Shut the client down, and return whether it finished in time. Idempotent."""
        with self._lock:
            client, was_closed = self._client, self._is_closed
            self._is_closed = True
        return True if client is None or was_closed else shut_down(client)

    def _started_client(self) -> Any:  # noqa: ANN401 - the client ships no types
        self._has_settings.clear()
        client = self.connection.new_consumer(self.group, self.topics, self.long_poll)
        client.reset_setting = self._take_settings  # the hook that subclasses override
        client.startup()
        return client

    def _take_settings(self, settings: Any) -> None:  # noqa: ANN401 - the client ships no types
        self._settings = settings
        self._has_settings.set()
