"""A connection pool that pipelines commands under one deadline and never retries.

redis-py's retries would add events twice. Its pipeline applies the socket timeout to each reply,
so a batch would have no overall deadline; replies are therefore read here.
"""

import datetime as dt
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import attrs
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from pragmatic_ddd_redis.errors import (
    CommandError,
    NoReplyError,
    NotSentError,
    describe,
    is_from_replica,
)

type Command = Sequence[bytes | str | int]
type Exchange = Callable[[Sequence[Command]], list[object]]

_RESP2 = 2
_SHORT_BYTES = 256
_LENGTHS = tuple(b"$%d" % size for size in range(_SHORT_BYTES))
_FAILURES = (redis.ConnectionError, redis.InvalidResponse, redis.TimeoutError, OSError)


class _IConnection(Protocol):
    """The part of redis-py's connections that is used here; redis-py declares no types for it."""

    deadline: float
    generation: int
    is_admitted: bool

    def connect(self) -> None: ...

    def disconnect(self) -> None: ...

    def can_read(self, timeout: float = 0) -> bool: ...

    def send_packed_command(self, command: list[bytes], *, check_health: bool) -> None: ...

    def read_response(self) -> object: ...


class _Bounded:
    """Applies a deadline to every read, including the handshake of a new connection.

    ``is_admitted`` records, until the next disconnect, that the server's settings were checked.
    """

    deadline: float = 0.0
    generation: int = 0
    is_admitted: bool = False

    def disconnect(self, *arguments: object, **options: object) -> None:
        self.is_admitted = False  # a reconnect may reach a different server
        parent: Any = super()
        parent.disconnect(*arguments, **options)

    def read_response(self, *arguments: Any, **options: Any) -> object:  # noqa: ANN401
        this: Any = self
        if not this.can_read(timeout=max(0.0, self.deadline - time.monotonic())):
            raise redis.TimeoutError("no reply in time")
        parent: Any = super()
        return parent.read_response(*arguments, **options)


class _TcpConnection(_Bounded, redis.Connection):
    pass


class _TlsConnection(_Bounded, redis.SSLConnection):
    pass


class _UnixConnection(_Bounded, redis.UnixDomainSocketConnection):
    pass


_KINDS = {
    "redis": _TcpConnection,
    "rediss": _TlsConnection,
    "unix": _UnixConnection,
}


@attrs.define(eq=False, kw_only=True)
class RedisConnections:
    """An unbounded connection pool. Thread-safe.

    A demoted master keeps its connections open. So when a reply shows that the server is a replica,
    all connections are replaced, and the new ones reach the server that the address leads to now.

    Attributes:
        kind: The URL scheme: ``redis``, ``rediss`` or ``unix``.
        options: The connection arguments for redis-py.
        timeout: The time allowed for connecting and receiving all replies.
    """

    kind: str
    options: dict[str, object] = attrs.field(repr=False)
    timeout: dt.timedelta
    _idle: list[_IConnection] = attrs.field(factory=list, init=False, repr=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)
    _is_closed: bool = attrs.field(default=False, init=False)
    _generation: int = attrs.field(default=0, init=False)

    def deadline(self, blocking: dt.timedelta = dt.timedelta()) -> float:
        """Return a deadline on the monotonic clock, extended by a command's blocking time."""
        return time.monotonic() + (self.timeout + blocking).total_seconds()

    def exchange(
        self,
        commands: Sequence[Command],
        *,
        until: float | None = None,
        admit: Callable[[Exchange], None] | None = None,
    ) -> list[object]:
        """Send commands as one pipeline and return their replies, including error replies.

        Args:
            commands: The commands. May be empty, to run only ``admit``.
            until: The deadline; ``deadline()`` by default. A write and a read that are in
                progress at that time may each take another ``timeout``.
            admit: Checks the server once per connection. If it raises, nothing is sent.

        Raises:
            NotSentError: Connecting failed, so nothing was sent.
            NoReplyError: Some replies are missing. It holds those that were received.
        """
        until = self.deadline() if until is None else until
        connection = self._check_out(until)
        try:
            if admit is not None and not connection.is_admitted:
                connection.is_admitted = True  # set first, so that a disconnect resets it
                admit(lambda checks: _exchange(connection, checks))
            replies = _exchange(connection, commands)
        except BaseException:
            connection.disconnect()
            raise
        if any(map(is_from_replica, replies)):
            self._invalidate()
        self._check_in(connection)
        return replies

    def execute(self, *command: bytes | str | int, until: float | None = None) -> object:
        """Send one command and return its reply.

        Raises:
            NotSentError: Connecting failed, so nothing was sent.
            NoReplyError: There was no reply. The command may have been executed.
            CommandError: The server replied with an error.
        """
        (reply,) = self.exchange([command], until=until)
        return checked(reply)

    def close(self) -> None:
        """Disconnect. Later calls raise ``NotSentError``."""
        with self._lock:
            self._is_closed = True
        self._invalidate()

    def _invalidate(self) -> None:
        """Close the idle connections now, and the others when they are checked in."""
        with self._lock:
            self._generation += 1
            idle, self._idle = self._idle, []
        for connection in idle:
            connection.disconnect()

    def _check_out(self, until: float) -> _IConnection:
        """Check out an open connection."""
        with self._lock:
            if self._is_closed:
                raise NotSentError("the event manager has been shut down")
            connection = self._idle.pop() if self._idle else self._new()
        connection.deadline = until
        try:
            connection.connect()
            if _is_stale(connection):
                connection.disconnect()
                connection.connect()
        except (*_FAILURES, redis.ResponseError) as error:
            connection.disconnect()
            raise NotSentError(describe(error)) from error
        except BaseException:
            connection.disconnect()
            raise
        return connection

    def _new(self) -> _IConnection:
        seconds = self.timeout.total_seconds()
        made: Any = _KINDS[self.kind]
        connection: _IConnection = made(
            **self.options,
            socket_timeout=seconds,
            # Leave time for a second address if the first is unreachable.
            socket_connect_timeout=seconds / 2,
            retry=Retry(NoBackoff(), 0),
            protocol=_RESP2,
        )
        connection.generation = self._generation
        return connection

    def _check_in(self, connection: _IConnection) -> None:
        with self._lock:
            if connection.generation == self._generation:
                self._idle.append(connection)
                return
        connection.disconnect()


def checked(reply: object) -> object:
    """Return a reply, or raise ``CommandError`` if it is an error."""
    if isinstance(reply, Exception):
        raise CommandError(describe(reply)) from reply
    return reply


def _exchange(connection: _IConnection, commands: Sequence[Command]) -> list[object]:
    replies: list[object] = []
    try:
        # One buffer, so that the socket timeout covers the whole write.
        connection.send_packed_command([_packed(commands)], check_health=False)
        while len(replies) < len(commands):
            replies.append(_read_reply(connection))
            if isinstance(replies[-1], redis.ConnectionError):  # it has been disconnected
                replies += [replies[-1]] * (len(commands) - len(replies))
    except _FAILURES as error:
        raise NoReplyError(describe(error), replies) from error
    return replies


def _packed(commands: Sequence[Command]) -> bytes:
    """Encode commands as RESP arrays. redis-py's encoder took half of the time of publishing."""
    parts: list[bytes] = []
    for command in commands:
        parts.append(b"*%d" % len(command))
        for argument in command:
            value = argument if isinstance(argument, bytes) else _encoded(argument)
            size = len(value)
            parts.append(_LENGTHS[size] if size < _SHORT_BYTES else b"$%d" % size)
            parts.append(value)
    parts.append(b"")
    return b"\r\n".join(parts)


def _encoded(argument: str | int | bytearray | memoryview) -> bytes:
    if isinstance(argument, bytearray | memoryview):
        return bytes(argument)
    return (argument if isinstance(argument, str) else f"{argument:d}").encode()


def _read_reply(connection: _IConnection) -> object:
    """Read one reply. An error reply is returned, not raised."""
    try:
        return connection.read_response()
    except redis.ResponseError as error:
        return error
    except (redis.AuthenticationError, redis.BusyLoadingError) as error:
        return error  # a reply, although redis-py treats it as a connection error


def _is_stale(connection: _IConnection) -> bool:
    """Return whether the server has closed an idle connection."""
    try:
        return connection.can_read()
    except _FAILURES:
        return True
