"""A connection to a broker on which many requests are open, and the broker sends its own."""

import selectors
import socket
import time
from collections.abc import Mapping
from contextlib import suppress

from pragmatic_ddd_rocketmq_remoting.client import Client
from pragmatic_ddd_rocketmq_remoting.connection import Connection
from pragmatic_ddd_rocketmq_remoting.protocol import (
    RequestCode,
    Response,
    encode_response,
    request_ids,
)
from pragmatic_ddd_rocketmq_remoting.routes import Broker

# A reconnection redelivers uncommitted messages, so a short pause of the broker must not cause one.
_MIN_TIMEOUT_SECONDS = 10.0


class Channel:
    """Belongs to one thread, except for ``wake``. It raises the errors of ``Connection``."""

    def __init__(self, client: Client, broker: Broker) -> None:
        self.broker = broker
        self._client = client
        self._timeout_seconds = max(client.timeout_seconds, _MIN_TIMEOUT_SECONDS)
        self._request_ids = request_ids()
        self._unread: list[Response] = []
        deadline = time.monotonic() + client.timeout_seconds
        self._connection = Connection.open(broker.address, deadline, client.tls)
        self._wake_sender, self._wake_receiver = socket.socketpair()
        self._wake_sender.settimeout(0)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._connection, selectors.EVENT_READ)
        self._selector.register(self._wake_receiver, selectors.EVENT_READ)
        self._was_woken = False

    def send(self, code: RequestCode, fields: Mapping[str, str], body: bytes = b"") -> int:
        """Send a request and return its id. ``poll`` returns the response."""
        request_id = next(self._request_ids)
        self._write(self._client.frame(self.broker, code, fields, body, request_id))
        return request_id

    def call(self, code: RequestCode, fields: Mapping[str, str], body: bytes = b"") -> Response:
        """Send a request and wait for its response. Other frames are kept for ``poll``."""
        request_id = self.send(code, fields, body)
        deadline = time.monotonic() + self._timeout_seconds
        while (remaining := deadline - time.monotonic()) > 0:
            self._read(remaining)
            for index, frame in enumerate(self._unread):
                if frame.request_id == request_id:
                    return self._unread.pop(index)
        raise TimeoutError(f"no response to {code.name} within {self._timeout_seconds:g} s")

    def respond(self, request: Response, code: int, body: bytes = b"") -> None:
        """Respond to a request of the broker, if it expects that."""
        if request.reply_id is not None:
            self._write(encode_response(code, body, request.reply_id))

    def poll(self, timeout_seconds: float) -> list[Response]:
        """Return the frames that have arrived. If there are none, wait for data or ``wake``."""
        self._read(0 if self._unread or self._was_woken else timeout_seconds)
        frames = self._unread
        self._unread = []
        self._was_woken = False
        return frames

    def wake(self) -> None:
        """Make the current or next ``poll`` return early."""
        with suppress(OSError):  # closed, or full of earlier calls
            self._wake_sender.send(b"\0")

    def close(self) -> None:
        """Close this process's descriptors. Nothing is sent, so a forked child may call this."""
        self._selector.close()
        self._connection.close()
        self._wake_sender.close()
        self._wake_receiver.close()

    def _write(self, frame: bytes) -> None:
        self._connection.send(frame, time.monotonic() + self._timeout_seconds)

    def _read(self, timeout_seconds: float) -> None:
        for key, _ in self._selector.select(timeout_seconds):
            if key.fileobj is self._wake_receiver:
                self._wake_receiver.recv(4096)
                self._was_woken = True
            else:
                self._unread += self._connection.receive_available()
