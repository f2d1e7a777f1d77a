"""Single requests in the remoting protocol, for information that the native client hides."""

import base64
import contextlib
import hmac
import json
import socket
import struct
import time
from collections.abc import Iterator, Mapping

import attrs

_CHANNEL = b""  # used only by one vendor's cloud service

_MAX_RESPONSE_BYTES = 16 * 1024 * 1024


@attrs.frozen
class Credentials:
    """A RocketMQ access key and its secret."""

    access_key: str
    secret_key: str = attrs.field(repr=False)

    def encoded(self) -> tuple[bytes, bytes, bytes]:
        """Return the native client's arguments: access key, secret and channel."""
        return self.access_key.encode(), self.secret_key.encode(), _CHANNEL


@attrs.frozen
class Response:
    """A server's response.

    Attributes:
        code: 0 for success.
        remark: The server's error message, if any.
        body: The content.
        fields: The header's named values.
    """

    code: int
    remark: str
    body: bytes
    fields: Mapping[str, str]


def request(
    address: tuple[str, int],
    code: int,
    fields: Mapping[str, str],
    *,
    timeout_seconds: float,
    credentials: Credentials | None = None,
) -> Response:
    """Send one request to a name server or broker, on a new connection.

    Raises:
        OSError: The server is unreachable or did not respond in time.
        ValueError: The response is not in the remoting protocol.
    """
    header = json.dumps(
        {
            "code": code,
            "language": "PYTHON",
            "version": 0,
            "opaque": 1,
            "flag": 0,
            "extFields": fields if credentials is None else _signed(fields, credentials),
        }
    ).encode()
    with _connection(*address, timeout_seconds) as (connection, deadline):
        connection.sendall(struct.pack(">II", 4 + len(header), len(header)) + header)
        size = int.from_bytes(_receive(connection, 4, deadline))
        if size > _MAX_RESPONSE_BYTES:
            raise ValueError("this is not a name server or broker")
        frame = _receive(connection, size, deadline)
    end = 4 + int.from_bytes(frame[1:4])
    found = json.loads(frame[4:end])
    if not isinstance(found, dict):
        raise ValueError("this is not a name server or broker")  # noqa: TRY004 - invalid data
    return Response(
        found.get("code", 0), found.get("remark") or "", frame[end:], found.get("extFields") or {}
    )


def _signed(fields: Mapping[str, str], credentials: Credentials) -> dict[str, str]:
    """Add the ACL signature: HMAC-SHA1 of the values, sorted by field name."""
    signed = {**fields, "AccessKey": credentials.access_key}
    content = "".join(value for _, value in sorted(signed.items()))
    digest = hmac.digest(credentials.secret_key.encode(), content.encode(), "sha1")
    return {**signed, "Signature": base64.b64encode(digest).decode()}


@contextlib.contextmanager
def _connection(
    host: str, port: int, timeout_seconds: float
) -> Iterator[tuple[socket.socket, float]]:
    deadline = time.monotonic() + timeout_seconds
    with socket.create_connection((host, port), timeout_seconds) as connection:
        yield connection, deadline


def _receive(connection: socket.socket, size: int, deadline: float) -> bytes:
    received = bytearray()
    while len(received) < size:
        remaining = deadline - time.monotonic()
        if remaining <= 0:
            raise TimeoutError("no response in time")
        connection.settimeout(remaining)
        chunk = connection.recv(size - len(received))
        if not chunk:
            raise ConnectionResetError("the connection was closed during the response")
        received += chunk
    return bytes(received)
