"""Pooled connections on which a call can be interrupted when its timeout expires.

The socket is shut down, so the driver reports a lost connection and SQLAlchemy replaces the pool's
connections, as after any disconnect. The server may never notice and keep the transaction's row
locks, so that server session is terminated over another connection.

An async driver does not expose its socket, so its task is cancelled instead.

The hooks on the engine limit only a ``Checkout``, never the application's own statements. If the
URL lists several hosts, every new connection gets a default timeout for each of them.
"""

import asyncio
import contextlib
import enum
import functools
import logging
import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar, Token
from typing import Any, Self

import attrs
import sqlalchemy as sa
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.exc import DBAPIError, SQLAlchemyError
from sqlalchemy.pool import ConnectionPoolEntry

from pragmatic_ddd.application.outbox.delivery.timeouts import watchdog
from pragmatic_ddd.ports.outbox import current_store_call
from pragmatic_ddd_sqlalchemy.connections.application_loop import (
    ApplicationLoop,
    application_loop_of,
    on_application_loop,
)
from pragmatic_ddd_sqlalchemy.connections.hosts import connect_asyncpg, host_count
from pragmatic_ddd_sqlalchemy.connections.pools import with_new_pool
from pragmatic_ddd_sqlalchemy.connections.process_list import query_sessions
from pragmatic_ddd_sqlalchemy.errors import server_code

_logger = logging.getLogger(__name__)

_MYSQL_UNKNOWN_THREAD = 1094
_CANCEL_AGAIN_SECONDS = 0.5
_SECONDS_PER_HOST = 10
_SESSION_KEY = "pragmatic_ddd.server_session"
_LOST = "whose connection was lost"
_HOOKED = "_pragmatic_ddd_interruptible"

# After SET ROLE, PostgreSQL hides even the user's own sessions. This returns the previous role,
# which the end of the transaction restores. OFFSET makes the server read it before the change.
_POSTGRESQL_LOGIN_ROLE = sa.text(
    "SELECT previous, set_config('role', 'none', true)"
    " FROM (SELECT current_setting('role') AS previous OFFSET 0) AS setting"
)
_POSTGRESQL_SET_ROLE = sa.text("SELECT set_config('role', :role, true)")
# A session's id may be reused after a restart or a failover; together with this marker it is not.
_POSTGRESQL_MARKER = (
    "SELECT CAST(EXTRACT(EPOCH FROM backend_start) AS text) FROM pg_stat_get_activity({id:d})"
    " WHERE {condition}"
)
_MYSQL_MARKER = (
    "SELECT CONCAT(host, ' ', @@hostname, ' ', @@port) FROM information_schema.processlist"
    " WHERE id = {id:d} AND INSTR(host, ':') > 0 AND {condition}"
)
# KILL ends MariaDB's wait for a semi-synchronous replica. A retry would then find rows that only
# the primary has, and acknowledge their events. A commit releases its locks by itself.
# A statement in autocommit is recognized by its state.
_MYSQL_IS_NOT_COMMITTING = (
    "NOT (UPPER(LEFT(info, 6)) <=> 'COMMIT' OR COALESCE(state, '') RLIKE 'semi-sync|[Cc]ommit')"
)
_POSTGRESQL_WAITS_FOR_STANDBY = "wait_event = 'SyncRep'"
# Whether a session is executing a statement. Without an id: whether any session of this user has
# been executing one for a while.
_POSTGRESQL_BUSY = sa.text("""
SELECT 1 FROM pg_stat_activity
WHERE state IN ('active', 'disabled') AND wait_event_type IS DISTINCT FROM 'Client'
AND COALESCE(pid = CAST(:id AS integer), usename = session_user AND backend_type = 'client backend'
    AND query_start < now() - interval '1 second')
""")
_MYSQL_BUSY = sa.text("""
SELECT 1 FROM information_schema.processlist WHERE command IN ('Query', 'Execute')
AND COALESCE(id = :id, user = SUBSTRING_INDEX(USER(), '@', 1) AND time > 1)
""")
# Whether the session may be on another server: this one is a replica, or one of several primaries.
_POSTGRESQL_HAS_PEER = sa.text("SELECT 1 WHERE pg_is_in_recovery()")
_MYSQL_HAS_PEER = sa.text("""
SHOW GLOBAL VARIABLES WHERE Value = 'ON' AND Variable_name IN ('read_only', 'innodb_read_only',
    'wsrep_on', 'group_replication_enforce_update_everywhere_checks')
""")
# A shared advisory lock marks a transaction, and its second key is the limit in seconds.
_LIMITED = 0x70646464
_POSTGRESQL_TERMINATE_SUSPENDED = sa.text("""
SELECT pid, pg_terminate_backend(pid) FROM pg_stat_activity AS a
WHERE datname = current_database() AND usename = session_user AND state = 'active'
AND wait_event_type = 'Client' AND clock_timestamp() - state_change > (
    SELECT CAST(max(objid) AS bigint) * interval '1 second' FROM pg_locks AS l
    WHERE l.pid = a.pid AND locktype = 'advisory' AND objsubid = 2
    AND CAST(classid AS bigint) = :marker)
""").bindparams(marker=_LIMITED)


class SessionState(enum.Enum):
    """What the server reports about a session, when it is asked over a new connection."""

    BUSY = "is executing a statement"
    IDLE = "is waiting for a request"
    GONE = "no longer exists"
    UNKNOWN = "cannot be checked, because a new connection fails or reaches another server"


@attrs.frozen
class ServerSession:
    """Identifies the server's end of a connection."""

    id: int
    marker: str


@attrs.define(eq=False)
class Checkout:
    """Tracks the driver connection that a ``with`` block uses, from pre-ping to check-in."""

    engine: sa.Engine
    timeout_seconds: float
    connection: DBAPIConnection | None = None
    interrupted: DBAPIConnection | None = None
    task: "asyncio.Task[Any] | None" = None
    is_cancelled: bool = False
    is_pinned: bool = False
    is_invalidated: bool = False
    session: ServerSession | None = None
    lock: threading.Lock = attrs.field(factory=threading.Lock)
    _token: "Token[Checkout | None]" = attrs.field(init=False)

    def __enter__(self) -> Self:
        _install_hooks(self.engine)
        if self.engine.dialect.is_async:
            self.task = asyncio.current_task()
        self._token = _checkout.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        self.end()
        self.task = None
        _checkout.reset(self._token)

    @property
    def is_interrupted(self) -> bool:
        """Whether ``interrupt`` has made the block stop waiting."""
        return self.is_cancelled or self.interrupted is not None

    @property
    def is_lost(self) -> bool:
        """Whether the connection was interrupted or has failed."""
        return self.is_invalidated or self.is_interrupted

    def pin(self, connection: sa.Connection) -> None:
        """Track only this connection from now on, and ignore others that the block checks out."""
        self.connection, self.is_pinned = connection.connection.dbapi_connection, True
        self.interrupted, self.is_invalidated = None, False  # a failed pre-ping has reconnected
        self.session = _session_of(connection)

    def unpin(self) -> None:
        """Forget a lost connection, and track the next one that the block checks out."""
        with self.lock:
            self.connection = None
            self.interrupted = None
            self.session = None
            self.is_invalidated = False
            self.is_pinned = False

    def interrupt(self) -> bool:
        """Make the block stop waiting for the server, from any thread; return whether it could."""
        if self.is_pinned and self.connection is None:  # already back in the pool
            return False
        if (task := self.task) is not None:
            task.get_loop().call_soon_threadsafe(self._cancel)
            return True
        with self.lock:
            if self.connection is None or not _shut_down_socket(self.connection):
                return False
            self.interrupted = self.connection
            return True

    def end(self) -> None:
        """Stop tracking the connection."""
        with self.lock:
            self.connection = None

    def _cancel(self) -> None:
        """Cancel repeatedly, because a driver's clean-up waits for the same silent server."""
        if self.task is not None:
            self.is_cancelled = self.task.cancel()
            self.task.get_loop().call_later(_CANCEL_AGAIN_SECONDS, self._cancel)


_checkout: ContextVar[Checkout | None] = ContextVar("outbox_checkout", default=None)


@attrs.frozen(eq=False)
class InterruptibleConnections:
    """Checks out a store's connections, and terminates the sessions of lost ones. Thread-safe."""

    engine: sa.Engine
    # Each with the cause, as a clause for the log.
    _abandoned: dict[ServerSession, str] = attrs.field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        _install_hooks(self.engine)

    @contextlib.contextmanager
    def connect(self, engine: sa.Engine) -> Iterator[sa.Connection]:
        """Do what ``Engine.connect`` does, within the limits of the current store call.

        Args:
            engine: The store's engine, or its copy with a separate pool.
        """
        if engine.dialect.name == "sqlite":  # which has its busy timeout
            with engine.connect() as connection:
                yield connection
            return
        session = checkout = None
        try:
            with interruptible(engine) as checkout, engine.connect() as connection:
                session = _session_of(connection)
                self._terminate_abandoned(connection)
                yield connection
        except (DBAPIError, asyncio.CancelledError) as error:
            if not getattr(error, "connection_invalidated", True):
                raise
            if checkout is not None and checkout.is_interrupted:
                timed_out = f"timed out after {checkout.timeout_seconds:g} s"
                # The driver blames the server for the socket that was shut down here.
                error.add_note(f"the call {timed_out}, so the library closed its connection")
                if session is not None:
                    self._abandoned[session] = f"which {timed_out}"
                    self._release_locks_now(engine)
            elif session is not None:
                self._abandoned[session] = _LOST
            raise

    def abandon(self, checkout: Checkout) -> None:
        """Terminate the session of a lost connection, now or once the server is reachable."""
        if checkout.is_cancelled:
            _replace_connections(self.engine)
        if checkout.session is not None:
            cause = "which was interrupted or timed out" if checkout.is_interrupted else _LOST
            self._abandoned[checkout.session] = cause
        self.retry_terminations(checkout.timeout_seconds)

    def retry_terminations(self, timeout_seconds: float) -> None:
        """Terminate the sessions that were abandoned while the server was unreachable, if any."""
        if self._abandoned:
            self.probe(None, timeout_seconds)

    def probe(self, session: ServerSession | None, timeout_seconds: float) -> SessionState:
        """Ask the server about a session, outside the pool, which may be full or stale."""
        engine = with_new_pool(self.engine)
        checkout = Checkout(engine, timeout_seconds)

        def interrupt() -> float:
            checkout.interrupt()
            return timeout_seconds

        try:
            with (
                checkout,
                watchdog().watching(timeout_seconds, interrupt),
                contextlib.ExitStack() as stack,
            ):
                stack.callback(engine.pool.dispose)
                connection = stack.enter_context(engine.connect())
                self._terminate_abandoned(connection)
                return _state_of(connection, session)
        except asyncio.CancelledError:
            if not checkout.is_cancelled:
                raise
        except Exception as error:  # noqa: BLE001  # async drivers and connectors raise any class
            _logger.debug("a new connection failed: %r", error)
        return SessionState.UNKNOWN

    def _release_locks_now(self, engine: sa.Engine) -> None:
        """Try at once, because there may be no next call: ``run --once`` exits on the error."""
        if engine.dialect.is_async:
            _replace_connections(engine)
        with (
            contextlib.suppress(SQLAlchemyError),
            interruptible(engine),
            engine.connect() as other,
        ):
            self._terminate_abandoned(other)

    def _terminate_abandoned(self, connection: sa.Connection) -> None:
        for session, cause in self._abandoned.copy().items():
            _terminate(connection, session, cause)
            self._abandoned.pop(session, None)


@contextlib.contextmanager
def interruptible(engine: sa.Engine) -> Iterator[Checkout | None]:
    """Let the current store call, if any, interrupt the connection that the block checks out."""
    call = current_store_call.get()
    if call is None:
        yield None
        return
    with Checkout(engine, call.timeout.total_seconds()) as checkout:
        call.interrupt = checkout.interrupt
        yield checkout


def suspension_limit(seconds: int) -> str:
    """Return a PostgreSQL call that makes ``terminate_suspended`` apply to its transaction."""
    return f"pg_try_advisory_xact_lock_shared({_LIMITED}, {seconds:d})"


def terminate_suspended(connection: sa.Connection) -> None:
    """Terminate this user's marked sessions whose client has stopped in the middle of a statement.

    PostgreSQL counts them as active, so ``idle_in_transaction_session_timeout`` does not apply.
    """
    with _optional(connection, "terminate the sessions of suspended processes") as savepoint:
        role = connection.scalar(_POSTGRESQL_LOGIN_ROLE)
        for session_id, _ in connection.execute(_POSTGRESQL_TERMINATE_SUSPENDED):
            _logger.warning("terminated server session %d of an unresponsive process", session_id)
        # A rollback would restore the role too, but make psycopg discard its prepared statements.
        if role != "none":
            connection.execute(_POSTGRESQL_SET_ROLE, {"role": role})
        savepoint.commit()


def _replace_connections(engine: sa.Engine) -> None:
    """Do what SQLAlchemy does after a disconnect. ``dispose`` would wait for the silent server."""
    engine.pool._invalidate(None)  # type: ignore[arg-type]  # noqa: SLF001  # no public name


def _install_hooks(engine: sa.Engine) -> None:
    """Cover the waits inside the pool: no event precedes a pre-ping or surrounds a connect."""
    dialect = engine.dialect
    if _HOOKED not in vars(dialect) and dialect.name != "sqlite":
        # First, because other listeners may run statements.
        sa.event.listen(engine.pool, "checkout", _on_checkout, insert=True)
        sa.event.listen(engine.pool, "checkin", _on_checkin)
        sa.event.listen(engine.pool, "invalidate", _on_invalidate)
        vars(dialect).update(
            {_HOOKED: True},
            do_ping=functools.partial(_ping, dialect.do_ping),
            connect=functools.partial(
                _connect, dialect.connect, dialect.driver, application_loop_of(engine)
            ),
        )


def _ping(ping: Callable[[DBAPIConnection], bool], dbapi_connection: DBAPIConnection) -> bool:
    _on_checkout(dbapi_connection)
    return ping(dbapi_connection)


def _connect(
    connect: Callable[..., DBAPIConnection],
    driver: str,
    application_loop: ApplicationLoop,
    /,
    *args: object,
    **kwargs: object,
) -> DBAPIConnection:
    """Connect with a time limit that leaves no setting behind: the application shares the pool."""
    application_loop.has_no_creator = True
    checkout, seconds = _unpinned_checkout(), None
    if checkout is not None:  # for each host, so that the last one still has time
        seconds = max(2, int(checkout.timeout_seconds / max(2, host_count(kwargs))))
    elif host_count(kwargs) > 1 and "timeout" not in kwargs:
        seconds = _SECONDS_PER_HOST  # psycopg would wait 130 s for a frozen host, psycopg2 forever
    if seconds and driver in ("psycopg", "psycopg2") and "PGCONNECT_TIMEOUT" not in os.environ:
        kwargs.setdefault("connect_timeout", seconds)
    if driver == "asyncpg":
        if callable(password := kwargs.get("password")):
            kwargs["password"] = on_application_loop(password)
        return connect_asyncpg(functools.partial(connect, *args), kwargs, seconds)
    if checkout is None:
        return connect(*args, **kwargs)
    if driver == "pymysql" and "defer_connect" not in kwargs:
        # Its connect_timeout does not cover the handshake.
        connection = checkout.connection = connect(*args, **kwargs, defer_connect=True)
        connection.connect()
    elif driver == "pg8000" and "timeout" not in kwargs:
        connection = connect(*args, **kwargs, timeout=seconds)
        if hasattr(connection, "_usock"):
            connection._usock.settimeout(None)  # noqa: SLF001  # no public name
        else:
            connection.close()
            connection = connect(*args, **kwargs)
    else:
        connection = connect(*args, **kwargs)
    checkout.connection = connection
    return connection


def _unpinned_checkout() -> Checkout | None:
    checkout = _checkout.get()
    return None if checkout is None or checkout.is_pinned else checkout


def _on_checkout(connection: DBAPIConnection, *_: object) -> None:
    if (checkout := _unpinned_checkout()) is not None:
        checkout.connection = connection


def _on_invalidate(connection: DBAPIConnection, *_: object) -> None:
    if (checkout := _checkout.get()) is not None and connection is checkout.connection:
        checkout.is_invalidated = True


def _on_checkin(connection: DBAPIConnection | None, entry: ConnectionPoolEntry) -> None:
    """Stop interrupting before another thread can check the connection out."""
    checkout = _checkout.get()
    if checkout is not None and connection is not None and connection is checkout.connection:
        checkout.end()
        if checkout.interrupted is connection:
            entry.invalidate()


def _shut_down_socket(connection: DBAPIConnection) -> bool:
    descriptor = _descriptor_of(connection)
    if descriptor < 0:
        return False
    with contextlib.suppress(OSError), socket.socket(fileno=socket.dup(descriptor)) as duplicate:
        if _descriptor_of(connection) == descriptor:  # not closed, and the number reused
            duplicate.shutdown(socket.SHUT_RDWR)
            return True
    return False


def _descriptor_of(connection: DBAPIConnection) -> int:
    """Return the socket's file descriptor; -1 if it is closed or the driver does not expose it."""
    # pg8000 and PyMySQL have no public name for it.
    owner: Any = getattr(connection, "_usock", None) or getattr(connection, "_sock", connection)
    try:
        return int(owner.fileno())
    except Exception:  # noqa: BLE001  # each driver has its own error for a closed connection
        return -1


def _session_of(connection: sa.Connection) -> ServerSession | None:
    """Return the server session, looked up once; ``None`` behind a pooler, which shares them."""
    if _SESSION_KEY not in connection.info:
        found = None
        with _optional(connection, "identify the server session"):
            session_id = _handshake_id(connection.connection.driver_connection)
            if marker := _marker_of(connection, session_id, is_own=True):
                found = ServerSession(session_id, marker)
        connection.info[_SESSION_KEY] = found
    session: ServerSession | None = connection.info[_SESSION_KEY]
    return session


def _handshake_id(connection: Any) -> int:  # noqa: ANN401  # differs by driver
    """Return the session id that the driver was given at login, or 0; a pooler makes one up."""
    for name in ("thread_id", "get_server_pid"):  # MySQL drivers, asyncpg
        if callable(method := getattr(connection, name, None)):
            return int(method())
    if pg8000_key := getattr(connection, "_backend_key_data", None):
        return int.from_bytes(pg8000_key[:4], signed=True)
    return int(getattr(getattr(connection, "info", None), "backend_pid", 0))


def _marker_of(
    connection: sa.Connection, session_id: int, *, is_own: bool, only_if: str = "true"
) -> str | None:
    if connection.dialect.name == "postgresql":
        connection.execute(_POSTGRESQL_LOGIN_ROLE)
        query, own_id = _POSTGRESQL_MARKER, "pg_backend_pid()"
    else:
        query, own_id = _MYSQL_MARKER, "CONNECTION_ID()"
    condition = f"{own_id} {'=' if is_own else '<>'} {session_id:d} AND {only_if}"
    statement = sa.text(query.format(id=session_id, condition=condition))
    return query_sessions(connection, statement).scalar()


def _state_of(connection: sa.Connection, session: ServerSession | None) -> SessionState:
    if is_postgresql := connection.dialect.name == "postgresql":
        connection.execute(_POSTGRESQL_LOGIN_ROLE)
    if session is not None and _marker_of(connection, session.id, is_own=False) != session.marker:
        peer = connection.execute(_POSTGRESQL_HAS_PEER if is_postgresql else _MYSQL_HAS_PEER)
        return SessionState.UNKNOWN if peer.first() else SessionState.GONE
    query = _POSTGRESQL_BUSY if is_postgresql else _MYSQL_BUSY
    is_busy = query_sessions(connection, query, {"id": session and session.id}).first()
    return SessionState.BUSY if is_busy else SessionState.IDLE


def _terminate(connection: sa.Connection, session: ServerSession, cause: str = _LOST) -> None:
    is_postgresql = connection.dialect.name == "postgresql"
    statement = "SELECT pg_terminate_backend({:d})" if is_postgresql else "KILL {:d}"
    is_safe = "true" if is_postgresql else _MYSQL_IS_NOT_COMMITTING
    is_waiting = _POSTGRESQL_WAITS_FOR_STANDBY if is_postgresql else f"NOT ({is_safe})"
    with _optional(connection, f"terminate server session {session.id}"):
        if _marker_of(connection, session.id, is_own=False, only_if=is_waiting) == session.marker:
            _logger.warning(
                "server session %d, %s, is still committing: a synchronous replica may be missing",
                session.id,
                cause,
            )
        if _marker_of(connection, session.id, is_own=False, only_if=is_safe) == session.marker:
            connection.exec_driver_sql(statement.format(session.id))
            _logger.info("terminated server session %d, %s", session.id, cause)


@contextlib.contextmanager
def _optional(connection: sa.Connection, action: str) -> Iterator[sa.Transaction]:
    """Run statements that the caller can do without, if the role lacks a privilege."""
    begin = connection.begin_nested if connection.in_transaction() else connection.begin
    try:
        with contextlib.closing(begin()) as transaction:  # rolled back unless the caller commits
            yield transaction
    except DBAPIError as error:
        if error.connection_invalidated:
            raise
        if server_code(error) == _MYSQL_UNKNOWN_THREAD:  # another thread has just terminated it
            return
        _logger.warning(
            "could not %s: %s; rows locked by a lost connection stay locked until the "
            "server ends its session",
            action,
            error.orig,
        )
