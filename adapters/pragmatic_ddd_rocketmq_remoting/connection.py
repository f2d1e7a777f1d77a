"""Connections to name servers and brokers. Every wait on a socket has a deadline."""

import socket
import ssl
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from typing import Self

import attrs

from pragmatic_ddd_rocketmq_remoting.protocol import (
    MAX_FRAME_BYTES,
    NOT_ROCKETMQ,
    Credentials,
    Response,
    decode_response,
    encode_request,
)

type Address = tuple[str, int]

_READ_BYTES = 64 * 1024  # above a TLS record, so no decrypted data stays hidden from a selector


@attrs.define(eq=False)
class Connection:
    """A connection for one thread at a time. Deadlines are readings of ``time.monotonic``.

    Its methods raise ``OSError`` if the server is unreachable or late, and ``ValueError`` if it
    does not use the remoting protocol. Close the connection after either.
    """

    _socket: socket.socket
    _received: bytearray = attrs.field(factory=bytearray, init=False, repr=False)

    @classmethod
    def open(cls, address: Address, deadline: float, tls: ssl.SSLContext | None) -> Self:
        """Connect. The deadline does not bound the resolution of a host name."""
        plain = socket.create_connection(address, _remaining(deadline))
        try:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            plain.settimeout(_remaining(deadline))
            return cls(plain if tls is None else tls.wrap_socket(plain, server_hostname=address[0]))
        except BaseException:
            plain.close()
            raise

    def send(self, frames: bytes, deadline: float) -> None:
        """Write one or more requests."""
        unsent = memoryview(frames)
        while unsent:  # with TLS, sendall would apply the timeout to each write
            self._socket.settimeout(_remaining(deadline))
            unsent = unsent[self._socket.send(unsent) :]

    def receive(self, deadline: float) -> Response:
        """Read the next frame."""
        while (frame := self._next_frame()) is None:
            self._read(_remaining(deadline))
        return frame

    def receive_available(self) -> list[Response]:
        """Read once without waiting, and return the frames that are complete."""
        with suppress(BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            self._read(0)
        return list(iter(self._next_frame, None))

    def fileno(self) -> int:
        """Return the descriptor, for a selector."""
        return self._socket.fileno()

    def is_reusable(self) -> bool:
        """Return whether the server has neither closed the idle connection nor written to it."""
        try:
            self._socket.settimeout(0)
            self._socket.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError | ssl.SSLWantReadError) and not self._received
        return False

    def close(self) -> None:
        """Close this process's descriptor. Nothing is sent, so a forked child may call this."""
        self._socket.close()

    def _read(self, timeout_seconds: float) -> None:
        self._socket.settimeout(timeout_seconds)
        chunk = self._socket.recv(_READ_BYTES)
        if not chunk:
            raise ConnectionResetError("the server closed the connection")
        self._received += chunk

    def _next_frame(self) -> Response | None:
        size = int.from_bytes(self._received[:4])
        if size > MAX_FRAME_BYTES:
            raise ValueError(
                f"a frame of {size} bytes exceeds the limit of {MAX_FRAME_BYTES}, or {NOT_ROCKETMQ}"
            )
        end = 4 + size
        if len(self._received) < end:
            return None
        frame = bytes(self._received[4:end])
        del self._received[:end]
        return decode_response(frame)


def request(
    address: Address,
    code: int,
    fields: Mapping[str, str],
    *,
    body: bytes = b"",
    timeout_seconds: float,
    credentials: Credentials | None = None,
    tls: ssl.SSLContext | None = None,
) -> Response:
    """Send one request to a name server or broker, on its own connection.

    Raises:
        OSError: The server is unreachable or did not respond in time.
        ValueError: The response is not in the remoting protocol.
    """
    deadline = time.monotonic() + timeout_seconds
    with closing(Connection.open(address, deadline, tls)) as connection:
        connection.send(encode_request(code, fields, body, credentials), deadline)
        return connection.receive(deadline)


def _remaining(deadline: float) -> float:
    remaining = deadline - time.monotonic()
    if remaining <= 0:
        raise TimeoutError("no response in time")
    return remaining
