"""Connections to one Redis server: commands go out together, and each is answered or not.

        ┌── NotSentError: there is no connection
exchange┤── NoAnswerError: sent, and not all of it answered
        └── the answers, in order; an error reply is an answer

Nothing is repeated: redis-py would send commands once more by itself, and add events twice. Every
wait has an end, which is why answers are read here and not by redis-py's own pipeline: there each
of two hundred answers may take as long as the socket allows.

What must happen at Redis in one step, in Lua. Each script says its keys and arguments.

Whoever works on a stream holds its lease: a key whose value is a token that nobody else has. What
must not be done without the lease is done in a script that looks at the key first, so that a
process which was stopped for longer than its lease and wakes up again can do no harm.
"""

import datetime as dt
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol, TypeAlias

import attrs
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from pragmatic_ddd_redis.errors import NoAnswerError, NotSentError, RefusedCommandError, said

Command: TypeAlias = Sequence[bytes | str | int]
Exchange: TypeAlias = Callable[[Sequence[Command]], list[object]]

_RESP2 = 2
_FAILURES = (redis.ConnectionError, redis.InvalidResponse, redis.TimeoutError, OSError)


class _IConnection(Protocol):
    """The part of redis-py's connections that is used here; redis-py declares no types for it."""

    deadline: float
    is_admitted: bool

    def connect(self) -> None: ...

    def disconnect(self) -> None: ...

    def can_read(self, timeout: float = 0) -> bool: ...

    def pack_commands(self, commands: Sequence[Command]) -> list[bytes]: ...

    def send_packed_command(self, command: list[bytes], *, check_health: bool) -> None: ...

    def read_response(self) -> object: ...


class _Bounded:
    """Adds an end to waiting for answers, those to the greeting of a new connection included.

    It also remembers, until it is disconnected, that its server was admitted.
    """

    deadline: float = 0.0
    is_admitted: bool = False

    def disconnect(self, *arguments: object, **options: object) -> None:
        self.is_admitted = False  # next time another server may be there
        parent: Any = super()
        parent.disconnect(*arguments, **options)

    def read_response(self, *arguments: Any, **options: Any) -> object:  # noqa: ANN401
        this: Any = self
        if not this.can_read(timeout=max(0.0, self.deadline - time.monotonic())):
            raise redis.TimeoutError("no answer in time")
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
    """Keeps connections for as many threads as ask at once. Safe to share between threads.

    Attributes:
        kind: Scheme of the URL: ``redis``, ``rediss`` or ``unix``.
        options: Where the server is and who asks, as redis-py calls it.
        timeout: Longest wait for the answers to what is sent, the connecting included.
    """

    kind: str
    options: dict[str, object] = attrs.field(repr=False)
    timeout: dt.timedelta
    _idle: list[_IConnection] = attrs.field(factory=list, init=False, repr=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)
    _is_closed: bool = attrs.field(default=False, init=False)

    def deadline(self, further: dt.timedelta = dt.timedelta()) -> float:
        """Return the end of a wait that begins now, as a reading of the monotonic clock.

        Args:
            further: What is added because the server itself is asked to wait.
        """
        return time.monotonic() + (self.timeout + further).total_seconds()

    def exchange(
        self,
        commands: Sequence[Command],
        *,
        until: float | None = None,
        admit: Callable[[Exchange], None] | None = None,
    ) -> list[object]:
        """Send commands in one go and return the answers; errors are among them.

        Args:
            commands: What to send; empty for ``admit`` alone.
            until: When to stop waiting; ``deadline()`` from now on, if ``None``. What is being
                sent or received at that moment may take another ``timeout`` each.
            admit: Asks the server first, once for each time that a connection is made. Where it
                raises, the commands are not sent.

        Raises:
            NotSentError: No connection in time; nothing was sent.
            NoAnswerError: Not all of them were answered; holds the answers up to there.
        """
        until = self.deadline() if until is None else until
        connection = self._taken(until)
        try:
            if admit is not None and not connection.is_admitted:
                connection.is_admitted = True  # first: whatever disconnects takes it back
                admit(lambda questions: _exchange(connection, questions))
            answers = _exchange(connection, commands)
        except BaseException:
            connection.disconnect()
            raise
        self._give_back(connection)
        return answers

    def ask(self, *command: bytes | str | int, until: float | None = None) -> object:
        """Send one command and return its answer.

        Args:
            command: The command and its arguments.
            until: As for ``exchange``.

        Raises:
            NotSentError: No connection; nothing was sent.
            NoAnswerError: No answer; it may have been carried out.
            RefusedCommandError: The answer is an error.
        """
        (answer,) = self.exchange([command], until=until)
        return checked(answer)

    def close(self) -> None:
        """Disconnect. What is asked afterwards is not sent."""
        with self._lock:
            self._is_closed = True
            idle, self._idle = self._idle, []
        for connection in idle:
            connection.disconnect()

    def _taken(self, until: float) -> _IConnection:
        """Return a connection that is connected, and nobody else's."""
        with self._lock:
            if self._is_closed:
                raise NotSentError("it has been shut down")
            connection = self._idle.pop() if self._idle else self._new()
        connection.deadline = until
        try:
            connection.connect()
            if _is_stale(connection):
                connection.disconnect()
                connection.connect()
        except (*_FAILURES, redis.ResponseError) as error:
            connection.disconnect()
            raise NotSentError(said(error)) from error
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
            # A host may have two addresses, of which the first leads nowhere.
            socket_connect_timeout=seconds / 2,
            retry=Retry(NoBackoff(), 0),
            protocol=_RESP2,
        )
        return connection

    def _give_back(self, connection: _IConnection) -> None:
        with self._lock:
            if not self._is_closed:
                self._idle.append(connection)
                return
        connection.disconnect()


def checked(answer: object) -> object:
    """Return an answer that is no error.

    Raises:
        RefusedCommandError: It is one.
    """
    if isinstance(answer, Exception):
        raise RefusedCommandError(said(answer)) from answer
    return answer


def _exchange(connection: _IConnection, commands: Sequence[Command]) -> list[object]:
    answers: list[object] = []
    try:
        # In one piece: the socket's timeout is then that of the sending as a whole.
        packed = b"".join(connection.pack_commands(commands))
        connection.send_packed_command([packed], check_health=False)
        while len(answers) < len(commands):
            answers.append(_answer(connection))
            if isinstance(answers[-1], redis.ConnectionError):  # it has been disconnected
                answers += [answers[-1]] * (len(commands) - len(answers))
    except _FAILURES as error:
        raise NoAnswerError(said(error), answers) from error
    return answers


def _answer(connection: _IConnection) -> object:
    """Return an answer, or the error that the server has answered with."""
    try:
        return connection.read_response()
    except redis.ResponseError as error:
        return error
    except (redis.AuthenticationError, redis.BusyLoadingError) as error:
        return error  # a reply, though redis-py takes it for the end of the connection


def _is_stale(connection: _IConnection) -> bool:
    """Say whether the server has closed a connection that lay idle."""
    try:
        return connection.can_read()
    except _FAILURES:
        return True


RENEW: Final = """
-- KEYS: lease. ARGV: token, milliseconds. Returns whether it is still held.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
return redis.call('PEXPIRE', KEYS[1], ARGV[2])
"""

RELEASE: Final = """
-- KEYS: lease. ARGV: token. Returns whether it was held.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
return redis.call('DEL', KEYS[1])
"""

TAKE_OVER: Final = """
-- KEYS: lease, stream. ARGV: token, group, consumer.
-- Returns the last id that the group was given, how many entries were deleted before they were
-- handled, and of the oldest one that is not acknowledged: id, and how often it was given, this
-- time included. Nil without the lease.
local lease, stream = KEYS[1], KEYS[2]
local token, group, consumer = ARGV[1], ARGV[2], ARGV[3]
if redis.call('GET', lease) ~= token then return false end
local from, deleted = '0-0', 0
repeat
  local found =
    redis.call('XAUTOCLAIM', stream, group, consumer, 0, from, 'COUNT', 100, 'JUSTID')
  from, deleted = found[1], deleted + #(found[3] or {})
until from == '0-0'
local last = '0-0'
for _, found in ipairs(redis.call('XINFO', 'GROUPS', stream)) do
  local named = {}
  for place = 1, #found, 2 do named[found[place]] = found[place + 1] end
  if named['name'] == group then last = named['last-delivered-id'] end
end
local oldest = redis.call('XPENDING', stream, group, '-', '+', 1)[1]
if not oldest then return {last, deleted} end
redis.call('XCLAIM', stream, group, consumer, 0, oldest[1])
return {last, deleted, oldest[1], oldest[4] + 1}
"""

READ_NEW: Final = """
-- KEYS: lease, stream. ARGV: token, group, consumer, count.
-- Returns entries that nobody was given before. Nil without the lease.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end
local found = redis.call(
  'XREADGROUP', 'GROUP', ARGV[2], ARGV[3], 'COUNT', ARGV[4], 'STREAMS', KEYS[2], '>')
if not found then return {} end
return found[1][2]
"""

READ_AGAIN: Final = """
-- KEYS: lease, stream. ARGV: token, group, consumer, count.
-- Returns entries that were given before and not acknowledged; of a deleted one the id alone. Nil
-- without the lease. XREADGROUP would count each of them as given once more: how often an entry was
-- given is to say how many members have had it, not how often one of them had to look again.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end
local entries = {}
for _, given in ipairs(redis.call('XPENDING', KEYS[2], ARGV[2], '-', '+', ARGV[4], ARGV[3])) do
  entries[#entries + 1] = redis.call('XRANGE', KEYS[2], given[1], given[1])[1] or {given[1], false}
end
return entries
"""

BURY: Final = """
-- KEYS: lease, stream, dead letters. ARGV: token, group, id, then names and values.
-- Adds a dead letter and acknowledges the entry. Returns the letter's id; '' where this was done
-- before; nil without the lease. What fails leaves the entry as it was: XADD comes first. Where
-- stream or group were deleted meanwhile, the letter is all that is left of the event.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end
local pending = redis.pcall('XPENDING', KEYS[2], ARGV[2], ARGV[3], ARGV[3], 1)
if pending.err and not string.find(pending.err, 'NOGROUP') then return pending end
if not pending.err and #pending == 0 then return '' end
local fields = {}
for place = 4, #ARGV do fields[place - 3] = ARGV[place] end
local letter = redis.call('XADD', KEYS[3], '*', unpack(fields))
redis.call('XACK', KEYS[2], ARGV[2], ARGV[3])
return letter
"""

BRING: Final = """
-- KEYS: delayed copies, stream. ARGV: delay in milliseconds, count, then MAXLEN, ~, number or none.
-- Moves copies that are old enough to the stream. Returns milliseconds until the next one is, or
-- -1 where there is none.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local delay = tonumber(ARGV[1])
local bounds = {}
for place = 3, #ARGV do bounds[place - 2] = ARGV[place] end
for _, copy in ipairs(redis.call('XRANGE', KEYS[1], '-', '+', 'COUNT', ARGV[2])) do
  local due = tonumber(string.match(copy[1], '^%d+')) + delay
  if due > now then return due - now end
  local command = {'XADD', KEYS[2]}
  for _, bound in ipairs(bounds) do command[#command + 1] = bound end
  command[#command + 1] = '*'
  for _, part in ipairs(copy[2]) do command[#command + 1] = part end
  redis.call(unpack(command))
  redis.call('XDEL', KEYS[1], copy[1])
end
if redis.call('XLEN', KEYS[1]) == 0 then return -1 end
return 0
"""

JOIN: Final = """
-- KEYS: members. ARGV: own name, milliseconds. Returns the names of all who have joined lately.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])
redis.call('PEXPIRE', KEYS[1], ARGV[2])
return redis.call('ZRANGE', KEYS[1], 0, -1)
"""
