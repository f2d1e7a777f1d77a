"""Loads ``rocketmq-python-client``, and creates, reconnects and shuts down its clients.

The package shares the import name ``rocketmq`` with the remoting client, so an environment can
have only one of them. A client starts threads in its constructor, so it is created at startup and
never before a fork. Deadlines in this adapter use the monotonic clock.
"""

import asyncio
import datetime as dt
import importlib
import importlib.metadata
import ipaddress
import math
import os
import re
import socket
import sys
import threading
import time
import types
from collections.abc import Coroutine, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, Final
from weakref import WeakKeyDictionary

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.inputs.arguments import may_hold_credentials, redacted_address
from pragmatic_ddd_rocketmq_grpc.errors import GrpcClientError, RocketMqGrpcStartError
from pragmatic_ddd_rocketmq_remoting.protocol import Credentials

_logger = get_logger(__name__)

GRPC_CLIENT: Final = "rocketmq-python-client"
REMOTING_CLIENT: Final = "rocketmq-client-python"
LOGGER_NAME: Final = "rocketmq-python-client"

_FORK_VARIABLE: Final = "GRPC_ENABLE_FORK_SUPPORT"
_LOG_MODULE: Final = "rocketmq.v5.log"
_FIRST: Final = (5, 1, 2)
_FIRST_UNSUPPORTED: Final = (5, 2)
_REQUIREMENT: Final = f"{GRPC_CLIENT}>=5.1.2,<5.2"
_ADVICE: Final = (
    f'in the clone of pragmatic-ddd, run pip install ".[rocketmq-grpc]" for {_REQUIREMENT}'
)

_loading = threading.Lock()

_ADDRESS = re.compile(r"([A-Za-z0-9](?:[A-Za-z0-9._-]*[A-Za-z0-9])?):(\d{1,5})")
_MAX_PORT = 65535
_RULE = (
    "expected the proxy's host:port, or distinct IPv4 addresses with ports, separated by semicolons"
)

SHUTDOWN_TIMEOUT = dt.timedelta(seconds=10)

_FAILURES_IN_A_ROW: Final = 3
_SECONDS_BETWEEN: Final = 5.0
_SECONDS_BETWEEN_SETTINGS: Final = 60.0


@attrs.frozen(kw_only=True, repr=False)
class ClientLibrary:
    """The classes and the protobuf module that this adapter uses from the client package."""

    configuration: Any
    credentials: Any
    producer: Any
    simple_consumer: Any
    filter_expression: Any
    rpc_client: Any
    queue_selector: Any
    message_ids: Any
    protocol: Any


def load_client_library() -> ClientLibrary:
    """Import the client package without starting threads or opening files.

    Raises:
        GrpcClientError: It is missing, its version is unsupported, or the remoting client is
            also installed.
    """
    with _loading:
        _check_installed()
        _replace_logging()
        try:
            with _without_fork_support():
                return _imported()
        except (ImportError, AttributeError) as error:
            raise GrpcClientError(f"cannot import {GRPC_CLIENT} ({error}); {_ADVICE}") from error


def _check_installed() -> None:
    version = _version_of(GRPC_CLIENT)
    has_remoting = _version_of(REMOTING_CLIENT) is not None
    if version is None and has_remoting:
        raise GrpcClientError(
            f"{REMOTING_CLIENT} (remoting) is installed, but {GRPC_CLIENT} (gRPC) is not. They "
            f"conflict: uninstall the first, then install the second; or use "
            f"RocketMqEventManager of pragmatic_ddd_rocketmq"
        )
    if version is None:
        raise GrpcClientError(f"{GRPC_CLIENT} is not installed; {_ADVICE}")
    if has_remoting:
        raise GrpcClientError(
            f"{GRPC_CLIENT} (gRPC) and {REMOTING_CLIENT} (remoting) are both installed; each "
            f"overwrites the package 'rocketmq' of the other, so only one of them works in one "
            f"environment: uninstall both, then install the one that you use"
        )
    numbers = tuple(int(number) for number in re.findall(r"\d+", version)[:3])
    if not _FIRST <= numbers < _FIRST_UNSUPPORTED:
        raise GrpcClientError(f"{GRPC_CLIENT} {version} is installed: {_REQUIREMENT} is needed")


def _version_of(distribution: str) -> str | None:
    try:
        return importlib.metadata.version(distribution)
    except importlib.metadata.PackageNotFoundError:
        return None


def _replace_logging() -> None:
    """Replace the client's logging module, unless it is already imported.

    The original creates a log file in the home directory and closes the application's handlers.
    """
    if _LOG_MODULE not in sys.modules:
        module = types.ModuleType(_LOG_MODULE, "The client's logger, without handlers.")
        module.logger = get_logger(LOGGER_NAME)  # type: ignore[attr-defined]  # a dynamic module
        sys.modules[_LOG_MODULE] = module


@contextmanager
def _without_fork_support() -> Iterator[None]:
    """Disable gRPC's fork support during its import, unless the variable is already set.

    With it, about a quarter of the processes forked while a client is running crash with a
    segmentation fault. This adapter never uses a client across a fork. If other code imports gRPC
    first, the user must set ``GRPC_ENABLE_FORK_SUPPORT=0``.
    """
    if _FORK_VARIABLE in os.environ:
        yield
        return
    os.environ[_FORK_VARIABLE] = "0"
    try:
        yield
    finally:
        del os.environ[_FORK_VARIABLE]


def _imported() -> ClientLibrary:
    client = importlib.import_module("rocketmq")
    connection = importlib.import_module("rocketmq.v5.client.connection")
    balancer = importlib.import_module("rocketmq.v5.client.balancer")
    util = importlib.import_module("rocketmq.v5.util")
    # The client fills its "hostname" fields by opening a socket towards a public address, and logs
    # an error each time on a network without a default route.
    util.Misc.get_local_ip = staticmethod(socket.gethostname)
    return ClientLibrary(
        configuration=client.ClientConfiguration,
        credentials=client.Credentials,
        producer=client.Producer,
        simple_consumer=client.SimpleConsumer,
        filter_expression=client.FilterExpression,
        rpc_client=connection.RpcClient,
        queue_selector=balancer.QueueSelector,
        message_ids=util.MessageIdCodec,
        protocol=importlib.import_module("rocketmq.grpc_protocol"),
    )


@attrs.define(eq=False)
class _Process:
    """The process that created a client. Global, because all clients share one I/O thread."""

    pid: int | None = None


_process = _Process()


def reject_after_fork(rpc_client: Any) -> None:  # noqa: ANN401 - the client ships no types
    """Raise if a client, ours or the application's, was created before this process was forked.

    The child does not inherit the shared I/O thread, so even a new client would hang.
    """
    thread = getattr(rpc_client, "_io_loop_thread", None)
    is_dead = thread is not None and not thread.is_alive()
    if _process.pid not in (None, os.getpid()) or is_dead:
        raise RocketMqGrpcStartError(
            "a RocketMQ client was started before this process was forked, so no client can work "
            "here. Start it in the worker, after the fork"
        )


def record_client() -> None:
    """Record that this process creates a client."""
    _process.pid = os.getpid()


@attrs.frozen
class Endpoints:
    """The proxy's addresses: one host name, or one or more IPv4 addresses.

    They are validated here, because the client fails later with an ``AttributeError``, infers the
    type of all addresses from the first, and mangles IPv6 addresses.
    """

    addresses: tuple[tuple[str, int], ...]

    @classmethod
    def parse(cls, text: str) -> Endpoints:
        """Parse ``host:port`` pairs separated by semicolons, or raise ``ValueError``."""
        if may_hold_credentials(text):  # as a whole, because a password may contain semicolons
            raise ValueError(f"{redacted_address(text)} is not host:port")
        addresses = tuple(_address(part.strip()) for part in text.split(";") if part.strip())
        if not addresses:
            raise ValueError(_RULE)
        if len(addresses) > 1 and not all(_is_ipv4(host) for host, _ in addresses):
            raise ValueError(f"{text!r}: {_RULE}")
        if len(set(addresses)) < len(addresses):
            raise ValueError(f"{text!r}: {_RULE}")
        return cls(addresses)

    def __str__(self) -> str:
        return ";".join(f"{host}:{port}" for host, port in self.addresses)


def _address(part: str) -> tuple[str, int]:
    found = _ADDRESS.fullmatch(part)
    if found is None or not 0 < int(found[2]) <= _MAX_PORT:
        raise ValueError(f"{part!r} is not host:port")
    if re.fullmatch(r"[\d.]+", found[1]) and not _is_ipv4(found[1]):
        raise ValueError(f"{part!r}: {found[1]} is not a valid IPv4 address")
    return found[1], int(found[2])


def _is_ipv4(host: str) -> bool:
    try:
        ipaddress.IPv4Address(host)
    except ValueError:
        return False
    return True


@attrs.frozen(kw_only=True)
class Connection:
    """The connection settings, and a factory for clients. ``timeout`` applies to each request."""

    library: ClientLibrary
    endpoints: Endpoints
    namespace: str = ""
    credentials: Credentials | None = None
    tls: bool = False
    timeout: dt.timedelta = dt.timedelta(seconds=3)

    @property
    def route_timeout(self) -> dt.timedelta:
        """How long the client waits for a route."""
        return whole_seconds(self.timeout)

    def started_producer(self) -> Any:  # noqa: ANN401 - the client ships no types
        """Create and start a producer, without contacting the proxy."""
        reject_after_fork(self.library.rpc_client)
        record_client()
        producer = self.library.producer(self._configuration(), tls_enable=self.tls)
        _skip_repeated_settings(producer.rpc_client)
        producer.startup()
        return producer

    def new_consumer(self, group: str, topics: Iterable[str], long_poll: dt.timedelta) -> Any:  # noqa: ANN401
        """Create a consumer. The caller must call its ``startup``."""
        reject_after_fork(self.library.rpc_client)
        record_client()
        consumer = self.library.simple_consumer(
            self._configuration(),
            group,
            {topic: self.library.filter_expression() for topic in topics},
            await_duration=math.ceil(long_poll.total_seconds()),
            tls_enable=self.tls,
        )
        _skip_repeated_settings(consumer.rpc_client)
        return consumer

    def run[ResultT](self, work: Coroutine[Any, Any, ResultT]) -> Future[ResultT]:
        """Schedule a coroutine on the I/O thread that all clients of this process share."""
        loop = self.library.rpc_client.get_channel_io_loop()
        return asyncio.run_coroutine_threadsafe(work, loop)

    def stub(self, client: Any, endpoints: Any) -> Any:  # noqa: ANN401 - the client ships no types
        """Return the gRPC stub for an address."""
        return client.rpc_client.retrieve_or_create_channel(endpoints).async_stub

    def _configuration(self) -> Any:  # noqa: ANN401 - the client ships no types
        account = self.credentials
        credentials = self.library.credentials()
        if account is not None:
            credentials = self.library.credentials(account.access_key, account.secret_key)
        seconds = int(self.route_timeout.total_seconds())
        return self.library.configuration(
            str(self.endpoints), credentials, self.namespace, request_timeout=seconds
        )


def _skip_repeated_settings(rpc_client: Any) -> None:  # noqa: ANN401 - the client ships no types
    """Keep a client from sending its settings twice in quick succession on one stream.

    It sends them when it opens a stream, one second after startup, and then every five minutes. If
    the proxy answers two of them concurrently, it can send its response headers twice. That closes
    the connection and fails every call on it.
    """
    write = rpc_client.telemetry_write_async
    sent_at: WeakKeyDictionary[Any, float] = WeakKeyDictionary()

    def write_unless_repeated(address: Any, request: Any) -> Future[None]:  # noqa: ANN401
        stream = rpc_client.retrieve_or_create_channel(address).telemetry_stream_stream_call
        if stream is not None and request.HasField("settings"):
            now = time.monotonic()
            if now - sent_at.get(stream, -math.inf) < _SECONDS_BETWEEN_SETTINGS:
                skipped: Future[None] = Future()
                skipped.set_result(None)
                return skipped
            sent_at[stream] = now
        written: Future[None] = write(address, request)
        return written

    rpc_client.telemetry_write_async = write_unless_repeated


def whole_seconds(timeout: dt.timedelta) -> dt.timedelta:
    """Round a timeout up to whole seconds, which is the client's resolution."""
    return dt.timedelta(seconds=math.ceil(timeout.total_seconds()))


def shut_down(client: Any, *, within: dt.timedelta = SHUTDOWN_TIMEOUT) -> bool:  # noqa: ANN401
    """Shut a client down in another thread, as it may hang. Return whether it finished in time.

    Wait for in-flight calls first: they never complete after a shutdown.
    """
    thread = threading.Thread(
        target=_shut_down, args=(client,), name="rocketmq-grpc-shutdown", daemon=True
    )
    try:
        thread.start()
    except RuntimeError as error:  # at the end of the interpreter there are no new threads
        _logger.warning("could not shut down %s: %s", client, error)
        return False
    thread.join(within.total_seconds())
    return not thread.is_alive()


def _shut_down(client: Any) -> None:  # noqa: ANN401 - the client ships no types
    try:
        client.shutdown()
    except Exception:
        _logger.exception("%s failed to shut down", client)


@attrs.define(eq=False, kw_only=True)
class ChannelRenewal:
    """Replaces gRPC channels that keep failing. Thread-safe.

    gRPC's reconnect backoff grows to two minutes, during which every call fails, and it may never
    notice a vanished host. A new channel connects immediately.
    """

    connection: Connection
    client: Any
    _failures: dict[Any, int] = attrs.field(factory=dict, init=False)
    _renewed_at: dict[Any, float] = attrs.field(factory=dict, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def responded(self, address: Any) -> None:  # noqa: ANN401 - the client ships no types
        """Record that a call received a response."""
        if address in self._failures:
            with self._lock:
                self._failures.pop(address, None)

    def failed(self, address: Any) -> None:  # noqa: ANN401 - the client ships no types
        """Record that a call received no response, and replace the channel if that keeps up."""
        with self._lock:
            failures = self._failures.get(address, 0) + 1
            self._failures[address] = failures
            now = time.monotonic()
            last = self._renewed_at.setdefault(address, now)
            if failures < _FAILURES_IN_A_ROW or now - last < _SECONDS_BETWEEN:
                return
            self._renewed_at[address] = now
        self._renew(address)

    def _renew(self, address: Any) -> None:  # noqa: ANN401 - the client ships no types
        channel = self.client.rpc_client.channels.remove(address)
        if channel is None:
            return
        _logger.info("reconnecting to %s", address)
        try:
            channel.close_channel(self.client.rpc_client.get_channel_io_loop())
            self.client.on_new_endpoints(address)  # reopen the stream on the new channel
        except Exception:
            _logger.exception("the connection to %s could not be renewed", address)
