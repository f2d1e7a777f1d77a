"""How this package's clients are made, and how they end.

A client has threads from its constructor on, so that it is made where it is started, and never
before a fork. Its end may hang, or wait for a proxy that does not answer: it has a thread of its
own, and a bound.

The package ``rocketmq-python-client``, found, checked, and imported without its side effects.

Its import sets up a log file below the user's home and closes the handlers that the application
has set up. So the module that does it is replaced by one that only has a logger, which leaves its
records to the application.

gRPC prepares for forks, and of processes that are forked beside a client's thread a quarter end in
a segmentation fault, whatever they would do. Here no client outlives a fork, so that is left out.

It shares the import name ``rocketmq`` with the remoting client: an environment has one of them.

Has a connection made anew that has failed for a while.

gRPC tries to connect again after a pause that grows to two minutes, and until then every call
fails at once: a proxy that is back after an hour would be away for two minutes more. And one whose
machine has vanished may never be noticed. A new connection tries at once.

Refuses to make a client where a process before this one has made one.

All clients of a process share one thread, which a forked child does not have: whatever a client
sends in the child, one made there as well, waits for ever.

The addresses of the proxy, checked before the client sees them.

The client answers a text that it cannot read with an ``AttributeError`` somewhere else, tells
several names apart from several numbers by the first of them, and cuts an IPv6 address in two.
"""

import asyncio
import datetime as dt
import importlib
import importlib.metadata
import ipaddress
import logging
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
from typing import Any, Final, TypeVar

import attrs

from pragmatic_ddd.application.arguments import redacted_address
from pragmatic_ddd_rocketmq_grpc.errors import GrpcClientError, RocketMqGrpcStartError

ResultT = TypeVar("ResultT")
_logger = logging.getLogger(__name__)

GRPC_CLIENT: Final = "rocketmq-python-client"
REMOTING_CLIENT: Final = "rocketmq-client-python"
LOGGER_NAME: Final = "rocketmq-python-client"

_FORK_VARIABLE: Final = "GRPC_ENABLE_FORK_SUPPORT"
_LOG_MODULE: Final = "rocketmq.v5.log"
_FIRST: Final = (5, 1, 2)
_BEYOND: Final = (5, 2)
_WANTED: Final = f"{GRPC_CLIENT}>=5.1.2,<5.2"
_ADVICE: Final = f"install it with pip install 'pragmatic-ddd[rocketmq-grpc]', which is {_WANTED}"


@attrs.frozen(kw_only=True, repr=False)
class ClientLibrary:
    """What is used of the client, and nothing else of it.

    Attributes:
        configuration: Class of the settings of a client.
        credentials: Class of an account.
        producer: Class of a client that sends.
        simple_consumer: Class of a client that asks for messages.
        filter_expression: Class of what is subscribed to.
        rpc_client: Class whose threads all clients share.
        queue_selector: Class that chooses a broker for a message group.
        message_ids: Makes ids of messages.
        protocol: The messages of the protocol.
    """

    configuration: Any
    credentials: Any
    producer: Any
    simple_consumer: Any
    filter_expression: Any
    rpc_client: Any
    queue_selector: Any
    message_ids: Any
    protocol: Any


_loading = threading.Lock()


def load_client_library() -> ClientLibrary:
    """Import the client, once in a process; it starts no thread and opens nothing.

    Raises:
        GrpcClientError: It is missing, is another version, or the remoting client is installed
            beside it; says what to install.
    """
    with _loading:
        _check_installed()
        _keep_its_logging_out()
        try:
            with _without_fork_support():
                return _imported()
        except (ImportError, AttributeError) as error:
            raise GrpcClientError(f"cannot import {GRPC_CLIENT} ({error}); {_ADVICE}") from error


def _check_installed() -> None:
    version = _version_of(GRPC_CLIENT)
    is_remoting_there = _version_of(REMOTING_CLIENT) is not None
    if version is None and is_remoting_there:
        raise GrpcClientError(
            f"{REMOTING_CLIENT} (remoting) is installed, and {GRPC_CLIENT} (gRPC) is not; one "
            f"environment has one of them: uninstall the first, then install the second; or use "
            f"RocketMqEventManager of pragmatic_ddd_rocketmq"
        )
    if version is None:
        raise GrpcClientError(f"{GRPC_CLIENT} is not installed; {_ADVICE}")
    if is_remoting_there:
        raise GrpcClientError(
            f"{GRPC_CLIENT} (gRPC) and {REMOTING_CLIENT} (remoting) are both installed; each "
            f"overwrites the package 'rocketmq' of the other, so only one of them works in one "
            f"environment: uninstall both, then install the one that you use"
        )
    numbers = tuple(int(number) for number in re.findall(r"\d+", version)[:3])
    if not _FIRST <= numbers < _BEYOND:
        raise GrpcClientError(f"{GRPC_CLIENT} {version} is installed: {_WANTED} is needed")


def _version_of(distribution: str) -> str | None:
    try:
        return importlib.metadata.version(distribution)
    except importlib.metadata.PackageNotFoundError:
        return None


def _keep_its_logging_out() -> None:
    """Answer for the module that sets up logging, unless somebody has imported it before."""
    if _LOG_MODULE not in sys.modules:
        module = types.ModuleType(_LOG_MODULE, "A logger, which leaves its records to others.")
        module.logger = logging.getLogger(LOGGER_NAME)  # type: ignore[attr-defined]  # is what it has
        sys.modules[_LOG_MODULE] = module


@contextmanager
def _without_fork_support() -> Iterator[None]:
    """Have gRPC, which asks once, not prepare for forks, unless somebody has decided about it."""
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
    """Which process has made a client. Global, because that thread is."""

    pid: int | None = None


_process = _Process()


def refuse_after_fork(rpc_client: Any) -> None:  # noqa: ANN401 - the client ships no types
    """Refuse to start in a process that was forked off one that had started a client.

    Args:
        rpc_client: The client's own class; the application may have used it by itself.

    Raises:
        RocketMqGrpcStartError: No client can work in this process.
    """
    thread = getattr(rpc_client, "_io_loop_thread", None)
    is_dead = thread is not None and not thread.is_alive()
    if _process.pid not in (None, os.getpid()) or is_dead:
        raise RocketMqGrpcStartError(
            "a client of RocketMQ was started before this process was forked, and does not "
            "survive that, also not for new clients. Start it in the worker, never before"
        )


def note_client() -> None:
    """Note that this process makes a client."""
    _process.pid = os.getpid()


@attrs.frozen
class Credentials:
    """An account.

    Attributes:
        access_key: Its name.
        secret_key: Its secret.
    """

    access_key: str
    secret_key: str = attrs.field(repr=False)


_ADDRESS = re.compile(r"([A-Za-z0-9](?:[A-Za-z0-9._-]*[A-Za-z0-9])?):(\d{1,5})")
_HIGHEST_PORT = 65535
_RULE = (
    "host:port of the proxy, or several, separated by semicolons; several are IPv4 addresses, and "
    "never the same one"
)


@attrs.frozen
class Endpoints:
    """Where the proxy is.

    Attributes:
        addresses: Host and port of each; one name, or one or more IPv4 addresses.
    """

    addresses: tuple[tuple[str, int], ...]

    @classmethod
    def parse(cls, text: str) -> "Endpoints":
        """Read ``host:port``, or several, separated by semicolons.

        Raises:
            ValueError: It is something else.
        """
        if "@" in text:  # what stands before it may be a password, with semicolons
            raise ValueError(f"{redacted_address(text)} is not host:port")
        addresses = tuple(_address(part.strip()) for part in text.split(";") if part.strip())
        if not addresses:
            raise ValueError(_RULE)
        if len(addresses) > 1 and not all(_is_number(host) for host, _ in addresses):
            raise ValueError(f"{text!r}: {_RULE}")
        if len(set(addresses)) < len(addresses):
            raise ValueError(f"{text!r}: {_RULE}")
        return cls(addresses)

    def __str__(self) -> str:
        return ";".join(f"{host}:{port}" for host, port in self.addresses)


def _address(part: str) -> tuple[str, int]:
    found = _ADDRESS.fullmatch(part)
    if found is None or not 0 < int(found[2]) <= _HIGHEST_PORT:
        raise ValueError(f"{part!r} is not host:port")
    if re.fullmatch(r"[\d.]+", found[1]) and not _is_number(found[1]):
        raise ValueError(f"{part!r}: {found[1]} is no IPv4 address")
    return found[1], int(found[2])


def _is_number(host: str) -> bool:
    try:
        ipaddress.IPv4Address(host)
    except ValueError:
        return False
    return True


SHUTDOWN_BOUND = dt.timedelta(seconds=10)


@attrs.frozen(kw_only=True)
class Connection:
    """How to reach the proxy.

    Attributes:
        library: The client.
        endpoints: Where the proxy is.
        namespace: What topics and groups are part of; empty for none.
        credentials: The account, where the proxy asks for one.
        tls: Whether the proxy is asked for its certificate, and spoken to in secret.
        timeout: How long the answer to one request may take.
    """

    library: ClientLibrary
    endpoints: Endpoints
    namespace: str = ""
    credentials: Credentials | None = None
    tls: bool = False
    timeout: dt.timedelta = dt.timedelta(seconds=3)

    @property
    def longest_question(self) -> dt.timedelta:
        """How long the client waits for a route."""
        return whole_seconds(self.timeout)

    def started_producer(self) -> Any:  # noqa: ANN401 - the client ships no types
        """Return a client that sends; nothing is asked of the proxy yet.

        Raises:
            RocketMqGrpcStartError: A client was made before this process was forked.
        """
        refuse_after_fork(self.library.rpc_client)
        note_client()
        producer = self.library.producer(self._configuration(), tls_enable=self.tls)
        producer.startup()
        return producer

    def new_consumer(self, group: str, topics: Iterable[str], long_poll: dt.timedelta) -> Any:  # noqa: ANN401
        """Return a client that receives, before its ``startup``.

        Args:
            group: Its consumer group.
            topics: What it subscribes to.
            long_poll: How long a request waits for messages.

        Raises:
            RocketMqGrpcStartError: A client was made before this process was forked.
        """
        refuse_after_fork(self.library.rpc_client)
        note_client()
        return self.library.simple_consumer(
            self._configuration(),
            group,
            {topic: self.library.filter_expression() for topic in topics},
            await_duration=math.ceil(long_poll.total_seconds()),
            tls_enable=self.tls,
        )

    def run(self, work: Coroutine[Any, Any, ResultT]) -> "Future[ResultT]":
        """Run something on the thread that all clients of this process share."""
        loop = self.library.rpc_client.get_channel_io_loop()
        return asyncio.run_coroutine_threadsafe(work, loop)

    def stub(self, client: Any, endpoints: Any) -> Any:  # noqa: ANN401 - the client ships no types
        """Return what has the calls of the protocol, connected to an address."""
        return client.rpc_client.retrieve_or_create_channel(endpoints).async_stub

    def _configuration(self) -> Any:  # noqa: ANN401 - the client ships no types
        account = self.credentials
        credentials = self.library.credentials()
        if account is not None:
            credentials = self.library.credentials(account.access_key, account.secret_key)
        seconds = int(self.longest_question.total_seconds())
        return self.library.configuration(
            str(self.endpoints), credentials, self.namespace, request_timeout=seconds
        )


def whole_seconds(timeout: dt.timedelta) -> dt.timedelta:
    """Return a timeout as the client keeps it."""
    return dt.timedelta(seconds=math.ceil(timeout.total_seconds()))


def shut_down(client: Any, *, within: dt.timedelta = SHUTDOWN_BOUND) -> bool:  # noqa: ANN401
    """Shut a client down, once; say whether it is done in time. Otherwise it goes on.

    What it has under way is pending for ever afterwards: let that end before.
    """
    thread = threading.Thread(
        target=_shut_down, args=(client,), name="rocketmq-grpc-shutdown", daemon=True
    )
    try:
        thread.start()
    except RuntimeError as error:  # at the end of the interpreter there are no new threads
        _logger.warning("%s is not shut down: %s", client, error)
        return False
    thread.join(within.total_seconds())
    return not thread.is_alive()


def _shut_down(client: Any) -> None:  # noqa: ANN401 - the client ships no types
    try:
        client.shutdown()
    except Exception:
        _logger.exception("%s failed to shut down", client)


_FAILURES_IN_A_ROW: Final = 3
_SECONDS_BETWEEN: Final = 5.0


@attrs.define(eq=False, kw_only=True)
class ChannelRenewal:
    """What is known of the connections of one client. Safe to use from any thread.

    Attributes:
        connection: How the client reaches the proxy.
        client: The client.
    """

    connection: Connection
    client: Any
    _failures: dict[Any, int] = attrs.field(factory=dict, init=False)
    _renewed_at: dict[Any, float] = attrs.field(factory=dict, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def answered(self, address: Any) -> None:  # noqa: ANN401 - the client ships no types
        """Note that a call to an address was answered, whatever the answer was."""
        if address in self._failures:
            with self._lock:
                self._failures.pop(address, None)

    def failed(self, address: Any) -> None:  # noqa: ANN401 - the client ships no types
        """Note that a call to an address brought no answer; renew its connection now and then."""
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
        _logger.info("connecting anew to %s", address)
        try:
            channel.close_channel(self.client.rpc_client.get_channel_io_loop())
            self.client.on_new_endpoints(address)  # its stream went with the connection
        except Exception:
            _logger.exception("the connection to %s could not be renewed", address)
