"""An orderly push consumer on the native client, with one callback for all topics.

The library's concurrent consumer would reorder an aggregate's events, and retry a whole batch for
one failure. With the orderly one, a failed message is redelivered and blocks its queue until it is
handled or dead-lettered. The library redelivers it from memory, without a limit and without telling
the broker, so neither of them ever dead-letters it.

Before librocketmq 2.2.0, shutting a consumer down crashes the process. It is then only ``STOPPED``:
it handles no more messages, but keeps its queues until the process exits.

It resumes within about 30 s after an outage. Its locks can remain for a minute after it has
stopped.
"""

import datetime as dt
import enum
import itertools
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import attrs
from attrs import validators

from pragmatic_ddd.application.consumer.processing import MessageProcessor
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.ports.consumer import Failure
from pragmatic_ddd_rocketmq.client import MessageCallback, NativeLibrary
from pragmatic_ddd_rocketmq.errors import RocketMqStartError
from pragmatic_ddd_rocketmq.messages import RETRY_PREFIX, copied, message_id_of, without_terminator
from pragmatic_ddd_rocketmq.process import (
    HelperThread,
    register_client,
    reject_after_fork,
    unregister_client,
)
from pragmatic_ddd_rocketmq.topology import NameServers, background_client
from pragmatic_ddd_rocketmq_remoting.client import Client, RemotingError
from pragmatic_ddd_rocketmq_remoting.diagnosis import USE_BUILTIN_CONSUMER
from pragmatic_ddd_rocketmq_remoting.events import ReceivedMessage, inbound
from pragmatic_ddd_rocketmq_remoting.offsets import store_initial_offsets
from pragmatic_ddd_rocketmq_remoting.protocol import Credentials, RequestCode
from pragmatic_ddd_rocketmq_remoting.routes import Broker

_logger = logging.getLogger(__name__)

_OK = 0
_CONSUME_SUCCESS = 0
_RECONSUME_LATER = 1
_LOG_LEVEL_WARN = 3
_ALL_TAGS = b"*"  # a group's filters must match, even during a rolling deploy
_SHUTDOWN_TIMEOUT = dt.timedelta(seconds=10)
_EXIT_TIMEOUT = dt.timedelta(seconds=10)
_POLL_SECONDS = 0.005
_instances = itertools.count(1)
_callbacks: list[Any] = []  # kept alive, because native threads may call them at any time
_stopped_groups: set[str] = set()  # groups whose stopped consumer still holds queues

_INTERVAL_SECONDS = 30.0


class _State(enum.Enum):
    NEW = "not started"
    STARTING = "being started"
    RUNNING = "running"
    CLOSING = "being shut down"
    CLOSED = "shut down"
    STOPPED = "stopped"


@attrs.define(eq=False, kw_only=True)
class NativeConsumer:
    """Handles messages on native threads, in the order of each queue.

    Attributes:
        library: The loaded library.
        name_servers: The name servers.
        group: The consumer group.
        topics: The topics. One that is created later is discovered up to a minute late.
        processor: Handles, retries and dead-letters messages.
        write_dead_letter: Writes a dead letter, and returns when the broker has confirmed it.
        properties: The names of the message properties to read.
        threads: The number of queues that are handled concurrently.
        credentials: The account, if any.
        shutdown_timeout: How long to wait for running handlers when the process exits.

    Notes:
        librocketmq's consumer has these defects, of which its ``master`` branch fixes the first:

        - Up to 2.2.0, when a queue has been idle for 15 s, it acknowledges the last event even if
          that is still being handled. If the process then stops, the event is lost.
        - When a member joins, it releases a queue whose handler is still running.
        - One LZ4 or Zstandard message aborts the process, again after each restart.
        - Up to 2.2.0, it can stall on a queue that it loses and regains. Only the lag and ``has
          been expired`` in the native log show that. Restart the consumer.
        - Before 2.2, a group name that starts with ``n`` or ``s`` can crash the process, and a
          stopped consumer holds its queues until its process exits.
    """

    library: NativeLibrary
    name_servers: NameServers
    group: str
    topics: Sequence[str]
    processor: MessageProcessor
    write_dead_letter: Callable[[ReceivedMessage, Failure], None]
    properties: Sequence[str] = ()
    threads: int = attrs.field(default=8, validator=validators.ge(1))
    credentials: Credentials | None = None
    shutdown_timeout: dt.timedelta = _EXIT_TIMEOUT
    _state: _State = attrs.field(default=_State.NEW, init=False)
    _handle: int | None = attrs.field(default=None, init=False, repr=False)
    _taking: bool = attrs.field(default=False, init=False)
    _retry_at: dict[str, float] = attrs.field(factory=dict, init=False)  # by message id
    _in_flight: int = attrs.field(default=0, init=False)
    # Reentrant: a signal handler may close it while the main thread is just using it.
    _lock: "threading.RLock" = attrs.field(factory=threading.RLock, init=False, repr=False)
    _helper: HelperThread = attrs.field(factory=HelperThread, init=False, repr=False)
    _gate: "threading.Lock" = attrs.field(factory=threading.Lock, init=False, repr=False)
    _parked: bool = attrs.field(default=False, init=False)
    _pid: int = attrs.field(factory=os.getpid, init=False)

    @property
    def is_running(self) -> bool:
        """Whether it has started and is not stopping."""
        return self._state is _State.RUNNING

    def check_health(self) -> ComponentHealth:
        """Return the state of the handlers. ``ConsumerAccess`` reports that of the brokers."""
        return self.processor.check_health()

    def start(self) -> None:
        """Join the group and start consuming.

        Raises:
            RocketMqStartError: The start failed and may be retried; this consumer, or any client
                before a fork, was already started; or a stopped consumer still holds the queues.
        """
        reject_after_fork()
        with self._lock:
            if self._state is not _State.NEW:
                raise RocketMqStartError(f"consumer of {self.group} is {self._state.value}")
            if self.group in _stopped_groups:
                raise RocketMqStartError(
                    f"a consumer of {self.group} was stopped in this process and holds its "
                    f"queues until the process ends ({self.library.version_text}): end the "
                    f"process, or build librocketmq from its master branch"
                )
            self._state = _State.STARTING
            self._taking = True
        handle = None
        try:
            self.processor.start()
            handle = self._started_handle()
        finally:
            if handle is None:
                self.processor.stop()
            with self._lock:
                self._handle = handle
                self._pid = os.getpid()
                self._state = _State.NEW if handle is None else _State.RUNNING
        self._helper.start()

    def close(self, *, within: dt.timedelta) -> bool:
        """Stop consuming, wait for running handlers, and leave the group. Idempotent.

        Args:
            within: How long to wait for handlers. Leaving may take 10 s more.

        Returns:
            Whether it left the group. If not, it keeps its queues until the process exits.
        """
        if self._pid != os.getpid():
            return False
        with self._lock:
            if self._state is _State.NEW:
                self._state = _State.CLOSED
            if self._state is not _State.RUNNING:
                return self._state is _State.CLOSED
            self._state = _State.CLOSING
            self._taking = False
        idle = self._becomes_idle(within)
        left = idle and self.library.can_shut_down_consumers and self._shut_down()
        self._helper.stop()
        self.processor.stop()
        self._state = _State.CLOSED if left else _State.STOPPED
        if left:
            unregister_client(self)
        else:
            _stopped_groups.add(self.group)
            self._log_stop(idle=idle)
        return left

    def end(self) -> None:
        """Close the consumer at process exit, and keep native threads out of Python."""
        if not self.close(within=self.shutdown_timeout) and not self._parked:
            self._gate.acquire()
            self._parked = True

    def _started_handle(self) -> int:
        self._report_unsafe_names()
        native = self.library.functions
        name_servers = self.name_servers.resolved()
        client = background_client(name_servers, self.credentials)
        risk = "a new group can miss events that are published while it starts"
        store_initial_offsets(client, self.group, self.topics, risk=risk)
        register_client(self)
        handle: int = native.CreatePushConsumer(self.group.encode())
        callback = MessageCallback(self._on_message)
        _callbacks.append(callback)
        instance = f"pragmatic-ddd-consumer-{os.getpid()}-{next(_instances)}"
        native.SetPushConsumerInstanceName(handle, instance.encode())
        native.SetPushConsumerNameServerAddress(handle, str(name_servers).encode())
        native.SetPushConsumerThreadCount(handle, self.threads)
        native.SetPushConsumerMessageBatchMaxSize(handle, 1)
        native.SetPushConsumerLogLevel(handle, _LOG_LEVEL_WARN)
        if self.credentials is not None:
            native.SetPushConsumerSessionCredentials(handle, *self.credentials.encoded())
        for topic in self.topics:
            native.Subscribe(handle, topic.encode(), _ALL_TAGS)
        self.library.register_orderly(handle, callback)
        if native.StartPushConsumer(handle) == _OK:
            return handle
        # The handle is leaked: destroying it after a failed start is untested.
        unregister_client(self)
        raise RocketMqStartError(
            f"consumer of {self.group} at {self.name_servers} did not start: "
            f"{self.library.last_error()}"
        )

    def _report_unsafe_names(self) -> None:
        """Log and continue, because some of these consumers run without crashing."""
        for topic in (*self.topics, RETRY_PREFIX + self.group):
            if not self.library.can_log(topic):
                _logger.error(
                    "consumer of %s can crash this process: librocketmq before 2.2 (%s) reads "
                    "the topic name %s as a printf format. Build its master branch, or use a group "
                    "name such as app-%s and no %% in names",
                    self.group,
                    self.library.version_text,
                    topic,
                    self.group,
                )

    def _on_message(self, _consumer: int | None, handle: int) -> int:
        """Return a status to the library. An exception would leave the result undefined."""
        try:
            return self._consume(handle)
        except BaseException:
            with suppress(BaseException):
                _logger.exception("consumer of %s failed on a message", self.group)
            return _RECONSUME_LATER

    def _consume(self, handle: int) -> int:
        if self._parked:
            self._gate.acquire()  # never released: the process is ending
        with self._counted() as taking:
            message_id = message_id_of(self.library.functions, handle)
            if not taking or time.monotonic() < self._retry_at.get(message_id, 0.0):
                return _RECONSUME_LATER
            raw = copied(self.library.functions, handle, self.properties)
            message = inbound(without_terminator(raw), raw, uncut=raw)
            retry_at = self.processor.attempt(
                message, lambda _, failure: self.write_dead_letter(raw, failure)
            )
            if retry_at is None:
                self.processor.settle([message])
                return _CONSUME_SUCCESS
            with self._lock:
                now = time.monotonic()
                waiting = {key: until for key, until in self._retry_at.items() if until > now}
                self._retry_at = waiting | {message_id: retry_at}
            return _RECONSUME_LATER

    @contextmanager
    def _counted(self) -> Iterator[bool]:
        with self._lock:
            taking = self._taking
            self._in_flight += taking
        try:
            yield taking
        finally:
            if taking:
                with self._lock:
                    self._in_flight -= 1

    def _becomes_idle(self, within: dt.timedelta) -> bool:
        deadline = time.monotonic() + within.total_seconds()
        while self._in_flight > 0 and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        return self._in_flight == 0

    def _shut_down(self) -> bool:
        """Leave the group, on the helper's thread, because the call may never return."""
        native = self.library.functions
        handle = self._handle
        return self._helper.is_done(
            lambda: native.ShutdownPushConsumer(handle), within=_SHUTDOWN_TIMEOUT
        )

    def _log_stop(self, *, idle: bool) -> None:
        if not idle:
            _logger.error(
                "consumer of %s: a handler is still running; its message will be redelivered",
                self.group,
            )
        _logger.warning(
            "consumer of %s has stopped, but keeps its queues until this process ends; "
            "releasing them needs librocketmq 2.2 or newer and no running handler (%s)",
            self.group,
            self.library.version_text,
        )


@attrs.define(eq=False, kw_only=True)
class ConsumerAccess:
    """Checks access at start and then periodically, because brokers and accounts change.

    With a wrong secret or permission, or behind a proxy, the native consumer starts, receives
    nothing, and logs only to its own file. Reading the group's offset needs the same access as
    consuming.

    Attributes:
        name_servers: Where routes are fetched.
        group: The consumer group.
        topics: The consumed topics.
        credentials: The account, if any.
    """

    name_servers: NameServers
    group: str
    topics: Sequence[str]
    credentials: Credentials | None
    _stopped: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)
    _health: ComponentHealth = attrs.field(factory=ComponentHealth.ready, init=False)

    def check_health(self) -> ComponentHealth:
        """Return the result of the last check."""
        return self._health

    def start(self) -> None:
        """Check now, and keep checking until ``stop``. An unreachable server is only logged.

        Raises:
            RocketMqStartError: Every broker that responded denied access to every topic.
        """
        results = self._check()
        if results and all(results):
            raise RocketMqStartError(results[0])
        _log_denials(results)
        threading.Thread(target=self._run, name="rocketmq-access", daemon=True).start()

    def stop(self) -> None:
        """Stop checking."""
        self._stopped.set()

    def _run(self) -> None:
        while not self._stopped.wait(_INTERVAL_SECONDS):
            _log_denials(self._check())

    def _check(self) -> list[str]:
        """Return a result per topic and responding broker: the denial, or an empty string."""
        results = []
        client = background_client(self.name_servers, self.credentials)
        unreachable: set[str] = set()
        obstacle = ""
        for topic in self.topics:
            try:
                route = client.route(topic)
            except RemotingError as error:
                _logger.warning("consumer group %s: %s", self.group, error)
                obstacle = "a topic has no route"
                continue
            unreachable.update(route.down)
            for broker in (master for master in route.masters if master.name not in unreachable):
                try:
                    results.append(self._denial(client, broker, topic))
                except RemotingError as error:
                    unreachable.add(broker.name)
                    _logger.warning("consumer group %s %s", self.group, error)
        if any(results):
            obstacle = "a broker denies access"
        elif unreachable:
            obstacle = "a broker is unreachable"
        self._health = ComponentHealth.not_ready(obstacle) if obstacle else ComponentHealth.ready()
        return results

    def _denial(self, client: Client, broker: Broker, topic: str) -> str:
        fields = {"consumerGroup": self.group, "topic": topic, "queueId": "0"}
        response = client.request(broker, RequestCode.QUERY_CONSUMER_OFFSET, fields)
        if not response.is_denied:
            if not client.needs_broker_name(broker, topic):
                return ""
            return (
                f"librocketmq cannot consume topic {topic} through the proxy at "
                f"{broker.host_and_port}; {USE_BUILTIN_CONSUMER}"
            )
        return (
            f"broker {broker.host_and_port} denied consumer group {self.group} access to topic "
            f"{topic} ({response.remark}); check rocketmq.access-key, rocketmq.secret-key and the "
            f"account's SUB permission for the topic and the group"
        )


def _log_denials(results: Sequence[str]) -> None:
    for denial in filter(None, results):
        _logger.error("%s", denial)
