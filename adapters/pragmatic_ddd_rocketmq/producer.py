"""Sends messages through the native client, avoiding the calls that crash it.

Sending on an unstarted producer is a segmentation fault. So a send registers itself before it
checks the state, and ``close`` changes the state before it waits for sends. This needs no lock,
for which the sending threads would contend.

Native producers are never shut down; idle ones are reused. A shutdown interrupts the route refresh
thread, and aborts the process if that thread is in a destructor (``boost::thread_interrupted`` in
the destructor of ``TopicPublishInfo``, in librocketmq 2.1.0). An idle producer costs its threads
and a heartbeat every 30 s.

The native client cannot use a proxy's remoting port, because its requests name no broker. If a
broker has ``autoCreateTopicEnable``, it can write to a read-only topic. It reports a missing
replica only as a timeout, unless its send timeout exceeds the broker's ``slaveTimeout``.
"""

import ctypes
import datetime as dt
import enum
import itertools
import os
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd_rocketmq.client import NativeLibrary, QueueSelector, SendResult
from pragmatic_ddd_rocketmq.errors import NotSentError, RocketMqStartError, check_confirmed
from pragmatic_ddd_rocketmq.messages import OutgoingMessage
from pragmatic_ddd_rocketmq.process import (
    HelperEndedError,
    HelperThread,
    is_main_thread,
    register_client,
    reject_after_fork,
    unregister_client,
)
from pragmatic_ddd_rocketmq.topology import NameServers, java_hash_code, jump_consistent_hash
from pragmatic_ddd_rocketmq_remoting.protocol import Credentials

_logger = get_logger(__name__)

FIRST_SEND_TIMEOUT = dt.timedelta(seconds=1)

_OK = 0
_MAX_MESSAGE_BYTES = 4 * 1024 * 1024
_LOG_LEVEL_WARN = 3
_instances = itertools.count(1)

_NO_RETRIES = 0

_POLL_SECONDS = 0.005


@attrs.define(eq=False)
class FirstSends:
    """Serializes sends to a topic until one has succeeded.

    The first send fetches the route and connects. The native client fails concurrent sends
    during that time.
    """

    _known: set[str] = attrs.field(factory=set, init=False)
    _locks: dict[str, threading.Lock] = attrs.field(factory=dict, init=False)
    _guard: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def has_succeeded(self, topic: str) -> bool:
        """Return whether a send to the topic has succeeded."""
        return topic in self._known

    @contextmanager
    def alone(self, topic: str) -> Iterator[None]:
        """Hold the topic's lock unless a send has succeeded.

        Raises:
            NotSentError: Another first send held the lock for a second. Nothing was sent.
        """
        if topic in self._known:
            yield
            return
        with self._guard:
            lock = self._locks.setdefault(topic, threading.Lock())
        if not lock.acquire(timeout=FIRST_SEND_TIMEOUT.total_seconds()):
            raise NotSentError(f"the first send to topic {topic} is still in flight")
        if topic in self._known:
            lock.release()
            yield
            return
        try:
            yield
            self._known.add(topic)
        finally:
            lock.release()


@attrs.frozen(kw_only=True)
class ProducerSettings:
    """The immutable settings of a native producer, with resolved name servers."""

    library: NativeLibrary = attrs.field(eq=id)
    name_servers: NameServers
    group: str
    send_timeout: dt.timedelta
    credentials: Credentials | None = None


@attrs.frozen(eq=False)
class StartedProducer:
    """The handle of a started native producer."""

    handle: int
    settings: ProducerSettings
    first_sends: FirstSends = attrs.field(factory=FirstSends, init=False)


@attrs.frozen
class _Idle:
    """The idle producers. Global, because the library's threads are."""

    producers: list[StartedProducer] = attrs.field(factory=list)
    lock: threading.RLock = attrs.field(factory=threading.RLock)  # a handler may shut down


_idle = _Idle()


def start_or_reuse(settings: ProducerSettings) -> StartedProducer:
    """Return a producer for exclusive use, or raise ``RocketMqStartError``."""
    with _idle.lock:
        for index, producer in enumerate(_idle.producers):
            if producer.settings == settings:
                return _idle.producers.pop(index)
    return StartedProducer(_started_handle(settings), settings)


def keep(producer: StartedProducer) -> None:
    """Keep a producer with no in-flight calls for reuse."""
    with _idle.lock:
        _idle.producers.append(producer)


def _started_handle(settings: ProducerSettings) -> int:
    native = settings.library.functions
    handle: int = native.CreateOrderlyProducer(settings.group.encode())
    instance = f"pragmatic-ddd-{os.getpid()}-{next(_instances)}"
    native.SetProducerInstanceName(handle, instance.encode())
    native.SetProducerNameServerAddress(handle, str(settings.name_servers).encode())
    native.SetProducerSendMsgTimeout(handle, int(settings.send_timeout.total_seconds() * 1000))
    native.SetProducerMaxMessageSize(handle, _MAX_MESSAGE_BYTES)
    native.SetProducerLogLevel(handle, _LOG_LEVEL_WARN)
    if settings.credentials is not None:
        native.SetProducerSessionCredentials(handle, *settings.credentials.encoded())
    if native.StartProducer(handle) == _OK:
        return handle
    reason = settings.library.last_error()
    native.DestroyProducer(handle)
    raise RocketMqStartError(
        f"producer of {settings.group} at {settings.name_servers} did not start: {reason}; if "
        f"this is about a file or folder, set rocketmq.log-folder to a writable folder"
    )


@attrs.frozen(kw_only=True)
class SendReceipt:
    """The id and queue offset of a stored message."""

    message_id: str
    queue_offset: int


class _Selection(ctypes.Structure):
    """The queue selector's input (the key's hash) and output (the queue count) for one send."""

    _fields_ = (("key_hash", ctypes.c_longlong), ("queues", ctypes.c_int))


def _select(queues: int, _message: int | None, argument: int) -> int:
    """Choose a queue. The library does not check that the index is in range."""
    selection = _Selection.from_address(argument)
    selection.queues = queues
    return jump_consistent_hash(selection.key_hash, queues)


_selector = QueueSelector(_select)  # one for all sends, never collected


def attempt(
    library: NativeLibrary, producer: int, message: OutgoingMessage, name_servers: NameServers
) -> SendReceipt:
    """Send a message once. The library's own retries use another broker, which breaks the order.

    Raises:
        NotConfirmedError: The broker did not confirm the message, but may have stored it.
    """
    make = library.messages
    result = SendResult()
    selection = _Selection(key_hash=java_hash_code(message.sharding_key))
    native_message = make.create(message.topic.encode())
    try:
        make.set_body(native_message, message.body, len(message.body))
        make.set_keys(native_message, message.key.encode())
        make.set_tags(native_message, message.tag.encode())
        for name, value in message.encoded_properties:
            make.set_property(native_message, name, value)
        if message.delay_level:
            make.set_delay_level(native_message, message.delay_level)
        status = library.send_orderly(
            producer,
            native_message,
            _selector,
            ctypes.byref(selection),
            _NO_RETRIES,
            ctypes.byref(result),
        )
    finally:
        make.destroy(native_message)
    check_confirmed(
        status=status,
        send_status=result.send_status,
        has_route=selection.queues > 0,
        last_error=library.last_error() if status else "",
        context=lambda: f"topic {message.topic} at {name_servers}",
    )
    return SendReceipt(
        message_id=result.message_id.decode(errors="replace"), queue_offset=result.queue_offset
    )


class _State(enum.Enum):
    NEW = "not started"
    STARTING = "being started"
    RUNNING = "running"
    CLOSING = "being shut down"
    CLOSED = "shut down"
    ABANDONED = "abandoned: a native call did not return"


@attrs.define(eq=False, kw_only=True)
class NativeProducer:
    """Sends messages with one attempt each. Thread-safe."""

    library: NativeLibrary
    name_servers: NameServers
    group: str
    send_timeout: dt.timedelta
    credentials: Credentials | None = None
    _state: _State = attrs.field(default=_State.NEW, init=False)
    _started: StartedProducer | None = attrs.field(default=None, init=False, repr=False)
    _in_flight: deque[None] = attrs.field(factory=deque, init=False, repr=False)
    # Reentrant: a signal handler may close it while the main thread is just using it.
    _lock: threading.RLock = attrs.field(factory=threading.RLock, init=False, repr=False)
    _helper: HelperThread = attrs.field(factory=HelperThread, init=False, repr=False)
    _pid: int = attrs.field(factory=os.getpid, init=False)

    def start(self) -> None:
        """Connect. Call this in the process that sends.

        Raises:
            RocketMqStartError: The start failed and may be retried; or this producer, or any
                client before a fork, was already started.
        """
        reject_after_fork()
        with self._lock:
            if self._state is not _State.NEW:
                raise RocketMqStartError(f"producer of {self.group} is {self._state.value}")
            self._state = _State.STARTING
        started = None
        try:
            started = self._start()
        finally:
            with self._lock:
                self._started = started
                self._pid = os.getpid()
                self._state = _State.NEW if started is None else _State.RUNNING
        self._helper.start()

    def send(self, message: OutgoingMessage) -> SendReceipt:
        """Send one message and wait for its confirmation, or raise a ``SendError``.

        Sends with the same sharding key must not overlap, or they can be reordered.
        """
        self._check_process()
        if is_main_thread():
            return self._send_for_main_thread(message)
        return self._send(message)

    def close(self, *, within: dt.timedelta) -> bool:
        """Reject new sends, and return whether in-flight ones finished in time. Idempotent.

        The native producer stays connected until the process exits.
        """
        if self._pid != os.getpid():
            return False
        with self._lock:
            if self._state is _State.NEW:
                self._state = _State.CLOSED
            if self._state is not _State.RUNNING:
                return self._state is _State.CLOSED
            self._state = _State.CLOSING
        idle = self._becomes_idle(within)
        self._helper.stop()
        self._state = _State.CLOSED if idle else _State.ABANDONED
        if idle:
            self._release()
            unregister_client(self)
        else:
            _logger.error(
                "producer of %s: a native call did not return; its threads remain until the "
                "process ends",
                self.group,
            )
        return idle

    def end(self) -> None:
        """Close the producer at process exit."""
        self.close(within=self.send_timeout + dt.timedelta(seconds=1))

    def _start(self) -> StartedProducer:
        settings = ProducerSettings(
            library=self.library,
            name_servers=self.name_servers.resolved(),
            group=self.group,
            send_timeout=self.send_timeout,
            credentials=self.credentials,
        )
        register_client(self)
        try:
            return start_or_reuse(settings)
        except BaseException:
            unregister_client(self)
            raise

    def _release(self) -> None:
        started, self._started = self._started, None
        if started is not None:
            keep(started)

    def _send_for_main_thread(self, message: OutgoingMessage) -> SendReceipt:
        self._check_running()
        try:
            return self._helper.call(lambda: self._send(message))
        except HelperEndedError as error:
            raise NotSentError(f"producer of {self.group} is {self._state.value}") from error

    def _send(self, message: OutgoingMessage) -> SendReceipt:
        self._in_flight.append(None)
        try:
            started = self._check_running()
            if started.first_sends.has_succeeded(message.topic):
                return self._attempt(started, message)
            with started.first_sends.alone(message.topic):
                return self._attempt(started, message)
        finally:
            self._in_flight.pop()

    def _attempt(self, started: StartedProducer, message: OutgoingMessage) -> SendReceipt:
        return attempt(self.library, started.handle, message, self.name_servers)

    def _check_running(self) -> StartedProducer:
        if self._state is not _State.RUNNING or self._started is None:
            raise NotSentError(f"producer of {self.group} is {self._state.value}")
        return self._started

    def _check_process(self) -> None:
        """Check before taking a lock, which the parent may have held during the fork."""
        if self._pid != os.getpid():
            raise NotSentError(
                f"producer of {self.group} was created before a fork, in process {self._pid}; "
                f"create and start it in the worker"
            )

    def _becomes_idle(self, within: dt.timedelta) -> bool:
        deadline = time.monotonic() + within.total_seconds()
        while self._in_flight and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        return not self._in_flight
