"""A producer of the native client, with a guard before each thing that would end the process.

    NEW ──start──▶ RUNNING ──close──▶ CLOSING ──┬──▶ CLOSED
     ▲               │                          └──▶ ABANDONED   a native call does not return
     └──── failed ───┘

A call before the start is a segmentation fault in the library, and two users of one producer
would not know of each other's sends. So every send is counted before it looks whether it may go:
whoever closes the producer forbids it first and counts then. Without a lock: for one, threads that
send would wait for each other, and each of them for the interpreter once more.

Producers that the native client has started: they stay so until the process ends.

    start_or_reuse ──▶ in use ──▶ keep ──▶ idle ──start_or_reuse, with the same settings──▶ in use

None is ever shut down, because that may end the process. The library interrupts its thread that
asks for routes, every 30 s and a little after the start. Where that thread is just replacing a
route, the interrupt leaves a destructor, which C++ answers with ``abort`` (librocketmq 2.1.0:
``boost::thread_interrupted`` in ``~TopicPublishInfo``; after some 200 shutdowns of 60 producers
that lived 15 s each on two busy cores). An idle one costs its threads and a heartbeat every 30 s.

One attempt of the native client to send one message, with one timeout.

The library would repeat it without a pause, on another broker, and out of order.

The first send to a topic goes alone: side by side, the native client fails most of them.

The route and the connection to the broker come with the first send. Threads that send before
they are there fail at once, though nothing is wrong.
"""

import ctypes
import datetime as dt
import enum
import itertools
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import attrs

from pragmatic_ddd_rocketmq.client import (
    HelperEndedError,
    HelperThread,
    NativeLibrary,
    QueueSelector,
    SendResult,
    is_main_thread,
    keep_until_end,
    let_go,
    refuse_after_fork,
)
from pragmatic_ddd_rocketmq.errors import NotSentError, RocketMqStartError, check_confirmed
from pragmatic_ddd_rocketmq.messages import OutgoingMessage
from pragmatic_ddd_rocketmq.remoting import Credentials
from pragmatic_ddd_rocketmq.topology import NameServers, java_hash_code, jump_consistent_hash

_logger = logging.getLogger(__name__)

LONGEST_WAIT = dt.timedelta(seconds=1)


@attrs.define(eq=False)
class FirstSends:
    """Topics that were sent to, and a lock for each that was not."""

    _known: set[str] = attrs.field(factory=set, init=False)
    _locks: dict[str, threading.Lock] = attrs.field(factory=dict, init=False)
    _guard: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def are_over(self, topic: str) -> bool:
        """Say whether a send to that topic has succeeded, so that none needs to be alone."""
        return topic in self._known

    @contextmanager
    def alone(self, topic: str) -> Iterator[None]:
        """Let a send go; alone, as long as none to that topic has succeeded.

        Raises:
            NotSentError: The first one is under way for a second already; nothing was sent.
        """
        if topic in self._known:
            yield
            return
        with self._guard:
            lock = self._locks.setdefault(topic, threading.Lock())
        if not lock.acquire(timeout=LONGEST_WAIT.total_seconds()):
            raise NotSentError(f"the first send to topic {topic} is still under way")
        if topic in self._known:
            lock.release()
            yield
            return
        try:
            yield
            self._known.add(topic)
        finally:
            lock.release()


_OK = 0
_LARGEST_MESSAGE_BYTES = 4 * 1024 * 1024
_LOG_LEVEL_WARN = 3
_instances = itertools.count(1)


@attrs.frozen(kw_only=True)
class ProducerSettings:
    """What a producer is started with, and cannot be changed later.

    Attributes:
        library: The loaded library.
        name_servers: Where routes are asked for, resolved.
        group: The producers that belong together.
        send_timeout: How long the broker may take to confirm.
        credentials: The account, where the brokers ask for one.
    """

    library: NativeLibrary = attrs.field(eq=id)
    name_servers: NameServers
    group: str
    send_timeout: dt.timedelta
    credentials: Credentials | None = None


@attrs.frozen(eq=False)
class StartedProducer:
    """A producer that is connected.

    Attributes:
        handle: What the library calls it.
        settings: What it was started with.
        first_sends: The topics that it knows the way to.
    """

    handle: int
    settings: ProducerSettings
    first_sends: FirstSends = attrs.field(factory=FirstSends, init=False)


@attrs.frozen
class _Idle:
    """The producers that nobody uses. Global, because the library's threads are."""

    producers: list[StartedProducer] = attrs.field(factory=list)
    lock: "threading.RLock" = attrs.field(factory=threading.RLock)  # a handler may shut down


_idle = _Idle()


def start_or_reuse(settings: ProducerSettings) -> StartedProducer:
    """Return a producer that nobody else uses.

    Raises:
        RocketMqStartError: It did not start.
    """
    with _idle.lock:
        for place, producer in enumerate(_idle.producers):
            if producer.settings == settings:
                return _idle.producers.pop(place)
    return StartedProducer(_started_handle(settings), settings)


def keep(producer: StartedProducer) -> None:
    """Keep a producer in which no call is under way for the next who needs one like it."""
    with _idle.lock:
        _idle.producers.append(producer)


def _started_handle(settings: ProducerSettings) -> int:
    native = settings.library.functions
    handle: int = native.CreateOrderlyProducer(settings.group.encode())
    instance = f"pragmatic-ddd-{os.getpid()}-{next(_instances)}"
    native.SetProducerInstanceName(handle, instance.encode())
    native.SetProducerNameServerAddress(handle, str(settings.name_servers).encode())
    native.SetProducerSendMsgTimeout(handle, int(settings.send_timeout.total_seconds() * 1000))
    native.SetProducerMaxMessageSize(handle, _LARGEST_MESSAGE_BYTES)
    native.SetProducerLogLevel(handle, _LOG_LEVEL_WARN)
    if settings.credentials is not None:
        native.SetProducerSessionCredentials(handle, *settings.credentials.encoded())
    if native.StartProducer(handle) == _OK:
        return handle
    reason = settings.library.last_error()
    native.DestroyProducer(handle)
    raise RocketMqStartError(
        f"producer of {settings.group} at {settings.name_servers} did not start: {reason}; where "
        f"this is about a file or folder, set rocketmq.log-folder to one that can be written"
    )


_NO_RETRIES = 0


@attrs.frozen(kw_only=True)
class SendReceipt:
    """What the broker answered to a message that it has stored.

    Attributes:
        message_id: The id that the client gave it.
        queue_offset: Its place in its queue.
    """

    message_id: str
    queue_offset: int


class _Selection(ctypes.Structure):
    """What the selector is told about one send, and what it leaves behind."""

    _fields_ = (("key_hash", ctypes.c_longlong), ("queues", ctypes.c_int))


def _select(queues: int, _message: int | None, argument: int) -> int:
    """Choose a queue; the library reads whatever memory a wrong answer points to."""
    selection = _Selection.from_address(argument)
    selection.queues = queues
    return jump_consistent_hash(selection.key_hash, queues)


_selector = QueueSelector(_select)  # one for all sends, never collected


def attempt(
    library: NativeLibrary, producer: int, message: OutgoingMessage, name_servers: NameServers
) -> SendReceipt:
    """Send a message, once.

    Args:
        library: The loaded library.
        producer: Its handle of a producer that is started, and not shut down beside this.
        message: What is sent.
        name_servers: Where the producer asks for routes, for errors.

    Raises:
        NotConfirmedError: The broker did not confirm; it may or may not have it.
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


_GLANCE_SECONDS = 0.005


class _State(enum.Enum):
    NEW = "not started"
    STARTING = "being started"
    RUNNING = "running"
    CLOSING = "being shut down"
    CLOSED = "shut down"
    ABANDONED = "given up: a native call does not return"


@attrs.define(eq=False, kw_only=True)
class NativeProducer:
    """Sends messages, one attempt each, from any number of threads.

    Attributes:
        library: The loaded library.
        name_servers: Where routes are asked for.
        group: The producers that belong together.
        send_timeout: How long the broker may take to confirm.
        credentials: The account, where the brokers ask for one.
    """

    library: NativeLibrary
    name_servers: NameServers
    group: str
    send_timeout: dt.timedelta
    credentials: Credentials | None = None
    _state: _State = attrs.field(default=_State.NEW, init=False)
    _started: StartedProducer | None = attrs.field(default=None, init=False, repr=False)
    _in_flight: deque[None] = attrs.field(factory=deque, init=False, repr=False)
    # Reentrant: a signal handler may close it while the main thread is just using it.
    _lock: "threading.RLock" = attrs.field(factory=threading.RLock, init=False, repr=False)
    _helper: HelperThread = attrs.field(factory=HelperThread, init=False, repr=False)
    _pid: int = attrs.field(factory=os.getpid, init=False)

    def start(self) -> None:
        """Connect, in the process that is to send.

        Raises:
            RocketMqStartError: It did not start and may be started again; or it was started
                before, here or before a fork.
        """
        refuse_after_fork()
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
        """Hand over one message, once; return when the broker has confirmed it.

        Two sends of the same sharding key must not overlap: they would lose their order.

        Raises:
            NotSentError: This producer cannot send now; the message was not sent.
            NotConfirmedError: The broker did not confirm; it may or may not have it.
        """
        self._refuse_other_process()
        if is_main_thread():
            return self._send_for_main_thread(message)
        return self._send(message)

    def close(self, *, within: dt.timedelta) -> bool:
        """Refuse new sends, and wait for those in flight. A second call does nothing.

        The connection stays until the process ends: see ``started_producer``.

        Args:
            within: How long to wait for the sends in flight.

        Returns:
            Whether all of them have ended.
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
            self._give_back()
            let_go(self)
        else:
            _logger.error(
                "producer of %s: a native call does not return; its threads stay until the "
                "process ends",
                self.group,
            )
        return idle

    def end(self) -> None:
        """Close it, because the process ends."""
        self.close(within=self.send_timeout + dt.timedelta(seconds=1))

    def _start(self) -> StartedProducer:
        settings = ProducerSettings(
            library=self.library,
            name_servers=self.name_servers.resolved(),
            group=self.group,
            send_timeout=self.send_timeout,
            credentials=self.credentials,
        )
        keep_until_end(self)
        try:
            return start_or_reuse(settings)
        except BaseException:
            let_go(self)
            raise

    def _give_back(self) -> None:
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
            if started.first_sends.are_over(message.topic):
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

    def _refuse_other_process(self) -> None:
        """Refuse before any lock: the parent may have held it while it forked."""
        if self._pid != os.getpid():
            raise NotSentError(
                f"producer of {self.group} was made before fork, in process {self._pid}; "
                f"make and start it in the worker"
            )

    def _becomes_idle(self, within: dt.timedelta) -> bool:
        deadline = time.monotonic() + within.total_seconds()
        while self._in_flight and time.monotonic() < deadline:
            time.sleep(_GLANCE_SECONDS)
        return not self._in_flight
