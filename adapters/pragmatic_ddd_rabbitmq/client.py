"""Connections to RabbitMQ: login, TLS, heartbeats and failover between nodes.

A link is one connection with one channel. It never reconnects: after an error, ``failure`` holds
the reason and its owner opens a new link. Deadlines in this package use the monotonic clock.
"""

import itertools
import os
import ssl
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Self

import attrs
from amqp.exceptions import AMQPError

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_rabbitmq.broker_address import BrokerAddress
from pragmatic_ddd_rabbitmq.config import RabbitMqConfig
from pragmatic_ddd_rabbitmq.errors import (
    ACCESS_REFUSED,
    NOT_ALLOWED,
    LinkLostError,
    LoginRejectedError,
    link_lost,
)
from pragmatic_ddd_rabbitmq.transport import AmqpChannel, AmqpConnection, FrameTransport

_LOGIN_CODES: Final = (ACCESS_REFUSED, NOT_ALLOWED)

# The exceptions of py-amqp, including those for undecodable frames.
_CLIENT_ERRORS: Final = (
    AMQPError,
    ArithmeticError,
    LinkLostError,
    LookupError,
    OSError,
    ValueError,
    struct.error,
)


@attrs.define(eq=False, kw_only=True)
class BrokerLink:
    """A connection and its channel. Only ``transport.wait`` and ``wake`` are thread-safe.

    Attributes:
        name: The connection name, as shown by the broker's management tools.
        transport: The socket and its buffers.
        connection: The py-amqp connection.
        channel: The py-amqp channel.
        failure: Why the link was closed, or ``None`` while it is open.
    """

    name: str
    transport: FrameTransport
    connection: AmqpConnection
    channel: AmqpChannel
    failure: LinkLostError | None = attrs.field(default=None, init=False)

    @classmethod
    def opened(
        cls,
        address: BrokerAddress,
        *,
        name: str,
        encryption: ssl.SSLContext | None,
        heartbeat_seconds: int,
        deadline: float,
    ) -> Self:
        """Connect, log in and open a channel before the deadline, or raise ``LinkLostError``."""
        transport = FrameTransport(
            host=address.host, port=address.port, encryption=encryption, deadline=deadline
        )
        connection = AmqpConnection(transport, address, name=name, heartbeat=heartbeat_seconds)
        try:
            connection.connect()
            channel = connection.channel()
        except _CLIENT_ERRORS as error:
            transport.abort()
            lost = link_lost(error)
            kind = LoginRejectedError if lost.code in _LOGIN_CODES else LinkLostError
            raise kind(f"{address}: {lost}") from error
        except BaseException:
            transport.abort()
            raise
        return cls(name=name, transport=transport, connection=connection, channel=channel)

    @property
    def frame_max_bytes(self) -> int:
        """The negotiated maximum frame size."""
        return int(self.connection.frame_max)

    @property
    def server_version(self) -> tuple[int, ...]:
        """Version of the broker, such as ``(3, 10, 8)``."""
        text = str(self.connection.server_properties.get("version", ""))
        numbers = text.replace("-", ".").split(".")[:3]
        return tuple(int(number) for number in numbers if number.isdigit())

    @property
    def blocked_reason(self) -> str | None:
        """Why the broker has blocked publishing, or ``None``."""
        return self.connection.blocked_reason

    @property
    def unblocked_at(self) -> float:
        """When publishing was last unblocked, or infinity while it is blocked."""
        return self.connection.unblocked_at

    @contextmanager
    def synchronous(self, deadline: float) -> Iterator[AmqpChannel]:
        """Provide the channel for synchronous calls. Any error closes the link.

        Raises:
            LinkLostError: The broker rejected a call, is unreachable, or missed the deadline.
        """
        self.check()
        self.transport.deadline = deadline
        try:
            yield self.channel
        except _CLIENT_ERRORS as error:
            self.fail(link_lost(error))
            raise self.failure or link_lost(error) from error
        except BaseException as error:
            self.fail(LinkLostError(f"interrupted by {type(error).__name__}"))
            raise

    def check(self) -> None:
        """Raise ``LinkLostError`` if the link is closed."""
        if self.failure is not None:
            raise self.failure

    def poll(self) -> None:
        """Read, write and send a due heartbeat without blocking. Errors set ``failure``."""
        if self.failure is not None:
            return
        self.transport.deadline = 0.0  # nothing that is called from here may wait
        try:
            self.transport.flush()
            self._read_frames()  # left in the buffer by a synchronous call
            while self.transport.receive():
                self._read_frames()
            self._heartbeat()
            self.transport.flush()
        except _CLIENT_ERRORS as error:
            self.fail(link_lost(error))
        except BaseException as error:
            self.fail(LinkLostError(f"interrupted by {type(error).__name__}"))
            raise

    def push(self) -> None:
        """Write buffered data without blocking. Errors set ``failure``."""
        try:
            self.transport.flush()
        except OSError as error:
            self.fail(link_lost(error))
        except BaseException as error:  # the buffer may still hold bytes that were sent
            self.fail(LinkLostError(f"interrupted by {type(error).__name__}"))
            raise

    @property
    def poll_seconds(self) -> float:
        """The maximum interval between calls to ``poll``."""
        return float(self.connection.heartbeat or 60) / 4

    def fail(self, failure: LinkLostError) -> None:
        """Abort the connection and discard unsent data."""
        if self.failure is None:
            self.failure = failure
        self.transport.abort()

    def close(self, deadline: float) -> None:
        """Close gracefully, which requeues unacknowledged messages. Abort at the deadline."""
        if self.failure is not None:
            return
        self.transport.deadline = deadline
        try:
            self.connection.close()
        except _CLIENT_ERRORS as error:
            self.fail(link_lost(error))
        else:
            self.fail(LinkLostError("the connection has been shut down"))

    def _read_frames(self) -> None:
        while self.transport.has_frame():
            self.connection.blocking_read()

    def _heartbeat(self) -> None:
        """Send a heartbeat when one is due.

        Raises:
            LinkLostError: The broker has been silent for too long.
        """
        interval = self.connection.heartbeat
        if not interval:
            return
        now = time.monotonic()
        silence = now - self.transport.last_received
        if silence > 2 * interval:
            raise LinkLostError(f"RabbitMQ has been silent for {silence:.0f} s")
        if now - self.transport.last_sent > interval / 2:
            self.connection.send_heartbeat()


@attrs.define(eq=False, kw_only=True)
class Connector:
    """Opens connections. Thread-safe.

    Attributes:
        addresses: The cluster's nodes.
        name: The prefix of connection names.
        heartbeat_seconds: The AMQP heartbeat interval.
        encryption: The TLS context for ``amqps`` addresses.
    """

    addresses: tuple[BrokerAddress, ...]
    name: str
    heartbeat_seconds: int
    encryption: ssl.SSLContext
    _next_address: int = attrs.field(default=0, init=False)
    _numbers: Iterator[int] = attrs.field(factory=lambda: itertools.count(1), init=False)

    @classmethod
    def of(cls, config: RabbitMqConfig) -> Self:
        """Create a connector from the settings.

        Raises:
            ConfigurationError: A file for TLS cannot be read.
        """
        return cls(
            addresses=config.addresses,
            name=config.connection_name,
            heartbeat_seconds=config.heartbeat_seconds,
            encryption=_encryption(config),
        )

    def connect(self, purpose: str, deadline: float) -> BrokerLink:
        """Try the nodes in turn, starting with the last one that worked.

        An unresponsive node uses up the time until the deadline, and is tried last next time.

        Raises:
            LinkLostError: No node accepted the connection. The message lists each error.
        """
        name = f"{self.name} {os.getpid()} {purpose} {next(self._numbers)}"
        failures: list[LinkLostError] = []
        for _ in self.addresses:
            address = self.addresses[self._next_address % len(self.addresses)]
            try:
                return BrokerLink.opened(
                    address,
                    name=name,
                    encryption=self.encryption if address.is_encrypted else None,
                    heartbeat_seconds=self.heartbeat_seconds,
                    deadline=deadline,
                )
            except LinkLostError as lost:
                failures.append(lost)
                self._next_address += 1
            if time.monotonic() >= deadline:
                break
        is_rejected = any(isinstance(failure, LoginRejectedError) for failure in failures)
        kind = LoginRejectedError if is_rejected else LinkLostError
        raise kind("; ".join(map(str, failures)))


def _encryption(config: RabbitMqConfig) -> ssl.SSLContext:
    """Return a context that checks the broker's certificate and its host name.

    Raises:
        ConfigurationError: A file cannot be read.
    """
    try:
        context = ssl.create_default_context(cafile=config.tls_ca_file)
        if config.tls_certificate_file is not None:
            # An empty password keeps OpenSSL from prompting on the terminal.
            context.load_cert_chain(config.tls_certificate_file, config.tls_key_file, password="")
    except (OSError, ssl.SSLError) as error:
        files = (config.tls_ca_file, config.tls_certificate_file, config.tls_key_file)
        named = ", ".join(str(file) for file in files if file is not None)
        raise ConfigurationError([f"rabbitmq: cannot use {named or 'TLS'}: {error}"]) from error
    return context
