"""The connection below py-amqp: frames out of and into a socket, without blocking unless asked to.

    py-amqp ──write──▶ outgoing bytes ──flush──▶ socket ──receive──▶ incoming bytes ──read_frame──▶

py-amqp's own transport asks the system three times for each frame that it reads, once for each
that it writes, and cannot wait for a socket and for something else. With this one hundreds of
messages leave in one call; what cannot leave yet stays here, whole, so that a broker that stops
reading costs no connection; and a wait ends at a deadline, or when another thread wakes it.

A socket to the broker: connected to the first address that answers, encrypted where asked for.

Afterwards it does not block; until then everything ends at a deadline, but the resolving of names.

Properties of a message that py-amqp cannot read, replaced by the news of it.

header frame    class, size of the body, properties ──▶ class, size of the body, one header: why

Any client may publish them: a time in milliseconds where AMQP has seconds, a text that is not
UTF-8. Their message would come again on each new connection, and end it again. With properties
that can be read it is received like any other, and what is behind it comes, too.
"""

import contextlib
import math
import select
import socket
import ssl
import struct
import time
from collections.abc import Iterator
from typing import Final

import amqp
import attrs
from amqp.exceptions import FrameSyntaxError
from amqp.serialization import decode_properties_basic, dumps

from pragmatic_ddd_rabbitmq.broker_address import BrokerAddress


def connected_socket(
    host: str, port: int, *, encryption: ssl.SSLContext | None, deadline: float
) -> socket.socket:
    """Return a socket that does not block.

    Args:
        host: Name or address.
        port: Where it listens.
        encryption: For TLS; ``None`` for none.
        deadline: Reading of the monotonic clock until which it has to be connected.

    Raises:
        OSError: It cannot be, or not until the deadline.
    """
    plain = _plain_socket(host, port, deadline)
    if encryption is None:
        return plain
    encrypted = encryption.wrap_socket(plain, server_hostname=host, do_handshake_on_connect=False)
    try:
        _shake_hands(encrypted, deadline)
    except BaseException:
        encrypted.close()
        raise
    return encrypted


def seconds_left(deadline: float) -> float:
    """Return how long there is to wait.

    Args:
        deadline: Reading of the monotonic clock.

    Raises:
        TimeoutError: It has passed.
    """
    left = deadline - time.monotonic()
    if left <= 0:
        raise TimeoutError("no answer in time")
    return left


def _plain_socket(host: str, port: int, deadline: float) -> socket.socket:
    error: OSError = OSError(f"{host} has no address")
    addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for family, kind, protocol, _, address in addresses:
        try:
            return _socket_to(family, kind, protocol, address, deadline)
        except OSError as failure:
            error = failure
    raise error


def _socket_to(
    family: int, kind: int, protocol: int, address: object, deadline: float
) -> socket.socket:
    made = socket.socket(family, kind, protocol)
    try:
        made.settimeout(seconds_left(deadline))
        made.connect(address)  # type: ignore[arg-type]  # as getaddrinfo gave it
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        made.settimeout(0)
    except BaseException:
        made.close()
        raise
    return made


def _shake_hands(encrypted: ssl.SSLSocket, deadline: float) -> None:
    while True:
        poll = select.poll()
        try:
            encrypted.do_handshake()
        except ssl.SSLWantReadError:
            poll.register(encrypted, select.POLLIN)
        except ssl.SSLWantWriteError:
            poll.register(encrypted, select.POLLOUT)
        else:
            return
        poll.poll(seconds_left(deadline) * 1000)


_PROTOCOL_HEADER: Final = b"AMQP\x00\x00\x09\x01"
_FRAME_HEAD: Final = struct.Struct(">BHI")  # type, channel, size
_FRAME_END: Final = 0xCE
_PIECE_BYTES: Final = 256 * 1024
_DISCARD: Final = struct.pack("ii", 1, 0)  # SO_LINGER: what has not left is not to leave
_NOTHING_NOW: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

Frame = tuple[int, int, bytes]


@attrs.define(eq=False, kw_only=True)
class FrameTransport:
    """What py-amqp's ``Connection`` reads from and writes to.

    One thread at a time may use it; beside it, others may ``wait`` and ``wake``.

    Attributes:
        host: Where the broker is.
        port: Its port.
        encryption: For TLS; ``None`` for none.
        deadline: Reading of the monotonic clock until which ``connect`` and ``read_frame`` wait.
        connected: Whether it can be used; py-amqp asks.
        last_received: Reading of the monotonic clock when something came.
        last_sent: The same, when something left.
    """

    host: str
    port: int
    encryption: ssl.SSLContext | None = None
    deadline: float
    connected: bool = attrs.field(default=False, init=False)
    last_received: float = attrs.field(default=0.0, init=False)
    last_sent: float = attrs.field(default=0.0, init=False)
    _socket: socket.socket | None = attrs.field(default=None, init=False, repr=False)
    _incoming: bytearray = attrs.field(factory=bytearray, init=False, repr=False)
    _start: int = attrs.field(default=0, init=False)
    _outgoing: bytearray = attrs.field(factory=bytearray, init=False, repr=False)
    _wake_up: tuple[socket.socket, socket.socket] | None = attrs.field(
        default=None, init=False, repr=False
    )

    @property
    def unsent_bytes(self) -> int:
        """How much has not left yet."""
        return len(self._outgoing)

    def connect(self) -> None:
        """Connect, once, and begin the protocol.

        Raises:
            OSError: It cannot, not until the deadline, or not again: py-amqp would reconnect by
                itself, to a channel that confirms nothing.
        """
        if self.last_received:
            raise OSError("the connection is closed")
        self._socket = connected_socket(
            self.host, self.port, encryption=self.encryption, deadline=self.deadline
        )
        reader, writer = socket.socketpair()
        reader.settimeout(0)
        writer.settimeout(0)
        self._wake_up = reader, writer
        self.connected = True
        self.last_received = self.last_sent = time.monotonic()
        self._outgoing += _PROTOCOL_HEADER

    def write(self, data: bytes | memoryview) -> None:
        """Take bytes of whole frames; ``flush`` sends them.

        Raises:
            OSError: It is closed.
        """
        if not self.connected:
            raise OSError("the connection is closed")
        self._outgoing += data

    def flush(self) -> None:
        """Send what can leave now.

        Raises:
            OSError: The connection is lost.
        """
        while self._outgoing:
            with memoryview(self._outgoing) as whole, whole[:_PIECE_BYTES] as piece:
                try:
                    count = self._open_socket().send(piece)
                except _NOTHING_NOW:
                    return
            del self._outgoing[:count]
            self.last_sent = time.monotonic()

    def receive(self) -> bool:
        """Take what has come, and say whether something has.

        Raises:
            OSError: The connection is lost, or the broker has closed it.
        """
        try:
            piece = self._open_socket().recv(_PIECE_BYTES)
        except _NOTHING_NOW:
            return False
        if not piece:
            raise OSError("RabbitMQ has closed the connection")
        del self._incoming[: self._start]
        self._start = 0
        self._incoming += piece
        self.last_received = time.monotonic()
        return True

    def has_frame(self) -> bool:
        """Say whether ``read_frame`` would return at once."""
        return self._frame_size() is not None

    def read_frame(self) -> Frame:
        """Return the next frame: its type, its channel, its payload. Sends and waits for it.

        Raises:
            TimeoutError: None has come until the deadline.
            OSError: The connection is lost.
        """
        while (size := self._frame_size()) is None:
            self.flush()
            if not self.receive():
                self.wait(seconds_left(self.deadline))
        kind, channel, _ = _FRAME_HEAD.unpack_from(self._incoming, self._start)
        begin = self._start + _FRAME_HEAD.size
        end = begin + size
        payload = bytes(self._incoming[begin:end])
        if self._incoming[end] != _FRAME_END:
            raise OSError("what has come is no AMQP")
        self._start = end + 1
        return kind, channel, payload

    def wait(self, timeout: float) -> None:
        """Wait until something can be received or sent, or somebody calls ``wake``.

        Args:
            timeout: How long, in seconds.
        """
        opened, wake_up = self._socket, self._wake_up
        if opened is None or wake_up is None or timeout <= 0:
            return
        reader = wake_up[0]
        poll = select.poll()
        events = select.POLLIN | (select.POLLOUT if self._outgoing else 0)
        with contextlib.suppress(OSError, ValueError):  # closed meanwhile
            poll.register(opened, events)
            poll.register(reader, select.POLLIN)
            poll.poll(timeout * 1000)
            while reader.recv(4096):
                pass

    def wake(self) -> None:
        """Have a ``wait`` in another thread end."""
        if self._wake_up is not None:
            with contextlib.suppress(OSError):  # full, so that it will wake, or closed
                self._wake_up[1].send(b"\0")

    @contextlib.contextmanager
    def having_timeout(self, _: float | None) -> Iterator[None]:
        """Do nothing: py-amqp asks for it before each read, and here a deadline is set."""
        yield

    def close(self) -> None:
        """Close it; py-amqp calls this once both sides have said goodbye."""
        with contextlib.suppress(OSError):
            self.flush()
        self._let_go()

    def abort(self) -> None:
        """Close it so that nothing more leaves: not even what the system has taken already."""
        self._outgoing = bytearray()  # not cleared: a signal handler may be in the midst of a send
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _DISCARD)
        self._let_go()

    def _frame_size(self) -> int | None:
        """Return the size of the next frame's payload, if the frame is there as a whole."""
        available = len(self._incoming) - self._start - _FRAME_HEAD.size - 1
        if available < 0:
            return None
        size: int = _FRAME_HEAD.unpack_from(self._incoming, self._start)[2]
        return size if size <= available else None

    def _open_socket(self) -> socket.socket:
        if self._socket is None:
            raise OSError("the connection is closed")
        return self._socket

    def _let_go(self) -> None:
        self.connected = False
        self.wake()
        closed, self._socket = self._socket, None
        wake_up, self._wake_up = self._wake_up, None
        for each in (closed, *(wake_up or ())):
            if each is not None:
                with contextlib.suppress(OSError):
                    each.close()


UNREADABLE: Final = "unreadable_properties"  # name of the header that says why

METHOD_FRAME: Final = 1
HEADER_FRAME: Final = 2
_DELIVER: Final = struct.pack(">HH", 60, 60)  # basic.deliver
_TAG_AND_FLAG_BYTES: Final = 9  # delivery tag and redelivered
_PROPERTIES_BEGIN: Final = 12  # behind the class and the size of the body
_HEADERS_ALONE: Final = struct.pack(">H", 1 << 13)

# What py-amqp raises over bytes that it cannot read.
DECODING_ERRORS: Final = (
    ArithmeticError,
    FrameSyntaxError,
    LookupError,
    OSError,
    RecursionError,
    ValueError,
    struct.error,
)


def readable(payload: bytes) -> bytes | None:
    """Return a header frame that can be read in place of one that cannot; ``None`` if it can.

    Args:
        payload: Of a frame of type ``HEADER_FRAME``.
    """
    try:
        decode_properties_basic(payload, _PROPERTIES_BEGIN)
    except DECODING_ERRORS as error:
        reason = f"{type(error).__name__}: {error}"
        headers: bytes = dumps("F", [{UNREADABLE: reason}])
        return payload[:_PROPERTIES_BEGIN] + _HEADERS_ALONE + headers
    return None


def with_readable_routing_key(payload: bytes) -> bytes:
    """Return a method frame; in a delivery, bytes of the routing key that are not UTF-8 become "?".

    RabbitMQ accepts any bytes there, and py-amqp would fail on each redelivery.
    """
    if not payload.startswith(_DELIVER):
        return payload
    consumer_tag = len(_DELIVER)
    exchange = consumer_tag + 1 + payload[consumer_tag] + _TAG_AND_FLAG_BYTES
    key = exchange + 1 + payload[exchange] + 1  # the last field, after its length
    return payload[:key] + payload[key:].decode(errors="surrogateescape").encode(errors="replace")


_NEGOTIATED: Final = {
    "connection.blocked": True,
    "consumer_cancel_notify": True,
    "authentication_failure_close": True,
}


class AmqpChannel(amqp.Channel):  # type: ignore[misc]  # the library has no types
    """A channel. Its messages keep their bytes, whatever encoding they claim."""

    def __init__(
        self, connection: "AmqpConnection", channel_id: int | None = None, **_: object
    ) -> None:
        super().__init__(connection, channel_id, auto_decode=False)

    def publish(self, exchange: str, routing_key: str, content: amqp.Message) -> None:
        """Write a message that comes back where no queue is bound for it; ``flush`` sends it.

        The library's own method would look for what has come, before each.

        Raises:
            OSError: The channel is closed.
        """
        try:
            self.send_method(
                amqp.spec.Basic.Publish, "Bssbb", (0, exchange, routing_key, True, False), content
            )
        except amqp.AMQPError as error:
            raise OSError(str(error)) from error

    def _do_revive(self) -> None:
        """Stay closed. A revived one confirms nothing, and nobody would know what was lost."""


class AmqpConnection(amqp.Connection):  # type: ignore[misc]  # the library has no types
    """A connection over a ``FrameTransport``.

    Attributes:
        reason_of_block: Why the broker takes no more messages; ``None`` while it takes them.
        takes_since: Reading of the monotonic clock when it began to take them; infinity while
            it does not.
    """

    Channel = AmqpChannel
    negotiate_capabilities = _NEGOTIATED

    def __init__(
        self, transport: FrameTransport, address: BrokerAddress, *, name: str, heartbeat: int
    ) -> None:
        super().__init__(
            host=f"{address.host}:{address.port}",
            userid=address.user,
            password=address.password,
            login_method="PLAIN",
            virtual_host=address.virtual_host,
            client_properties={"connection_name": name},
            heartbeat=heartbeat,
            on_blocked=self._block,
            on_unblocked=self._unblock,
        )
        self.frame_transport = transport
        self.reason_of_block: str | None = None
        self.takes_since = 0.0

    def Transport(self, *_: object, **__: object) -> FrameTransport:  # noqa: N802  # the library's
        """Return what it reads from and writes to; the library asks for it once."""
        return self.frame_transport

    def blocking_read(self, timeout: float | None = None) -> object:
        """Take the next frame; return something true at the end of a method.

        The transport's deadline ends it, whatever ``timeout`` says.
        """
        kind, channel, payload = self.frame_transport.read_frame()
        if kind == METHOD_FRAME:
            payload = with_readable_routing_key(payload)
        try:
            return self.on_inbound_frame((kind, channel, payload))
        except DECODING_ERRORS:
            replacement = readable(payload) if kind == HEADER_FRAME else None
            if replacement is None:
                raise
            return self.on_inbound_frame((kind, channel, replacement))

    def _block(self, reason: str) -> None:
        self.reason_of_block = reason
        self.takes_since = math.inf

    def _unblock(self) -> None:
        self.reason_of_block = None
        self.takes_since = time.monotonic()
