"""A proxy that counts what clients send to a database, and can delay each round trip."""

import contextlib
import select
import socket
import time
from collections.abc import Callable, Iterator

import attrs

from tests.support.tcp_gate import TcpGate

_READ_BYTES = 1 << 18
_MYSQL_QUERY = b"\x00\x03"  # the first packet of a command, and COM_QUERY


class PostgresqlParser:
    """Finds the executed statements in the requests of one unencrypted connection."""

    def __init__(self) -> None:
        self._buffer = b"\0"  # stands for the type byte, which the startup message lacks
        self._prepared: dict[bytes, bytes] = {}
        self._bound = b""

    def feed(self, data: bytes) -> Iterator[bytes]:
        self._buffer += data
        while len(self._buffer) >= 5:
            end = 1 + int.from_bytes(self._buffer[1:5], "big")
            if len(self._buffer) < end:
                return
            message_type = self._buffer[:1]
            fields = self._buffer[5:end].split(b"\0", 2)
            self._buffer = self._buffer[end:]
            match message_type:
                case b"P":  # Parse: name, SQL
                    self._prepared[fields[0]] = fields[1]
                case b"B":  # Bind: portal, name
                    self._bound = self._prepared[fields[1]]
                case b"E":  # Execute
                    yield self._bound
                case b"Q":  # Query: SQL
                    yield fields[0]


class MysqlParser:
    """The same for MySQL's text protocol, which PyMySQL uses."""

    def __init__(self) -> None:
        self._buffer = b""

    def feed(self, data: bytes) -> Iterator[bytes]:
        self._buffer += data
        while len(self._buffer) >= 4:
            end = 4 + int.from_bytes(self._buffer[:3], "little")
            if len(self._buffer) < end:
                return
            packet = self._buffer[3:end]
            self._buffer = self._buffer[end:]
            if packet.startswith(_MYSQL_QUERY):
                yield packet.removeprefix(_MYSQL_QUERY)


@attrs.define(eq=False)
class CountingProxy(TcpGate):
    """Counts round trips, and statements other than BEGIN, COMMIT and ROLLBACK."""

    new_parser: Callable[[], PostgresqlParser | MysqlParser] = attrs.field(kw_only=True)
    delay_seconds: float = attrs.field(default=0.0, kw_only=True)
    _statements: int = attrs.field(default=0, init=False)
    _round_trips: int = attrs.field(default=0, init=False)

    def counts(self) -> dict[str, float]:
        return {"statements": self._statements, "round_trips": self._round_trips}

    def _pass_on(self, client: socket.socket, server: socket.socket) -> None:
        parser = self.new_parser()
        has_response = True
        with contextlib.suppress(OSError):
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                readable, _, _ = select.select([server, client], [], [])
                for source in readable:
                    data = source.recv(_READ_BYTES)
                    if not data:
                        return
                    if source is client:
                        self._on_request(parser.feed(data), starts_round_trip=has_response)
                        server.sendall(data)
                    else:
                        client.sendall(data)
                    has_response = source is server

    def _on_request(self, statements: Iterator[bytes], *, starts_round_trip: bool) -> None:
        with self._lock:
            self._statements += sum(not _is_transaction_control(sql) for sql in statements)
            self._round_trips += starts_round_trip
        if starts_round_trip and self.delay_seconds:
            time.sleep(self.delay_seconds)


def _is_transaction_control(sql: bytes) -> bool:
    return sql.startswith(b"BEGIN") or sql.rstrip(b";") in (b"COMMIT", b"ROLLBACK")
