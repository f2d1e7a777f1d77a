"""SQLite engine set-up, and checks that an engine is safe for the outbox.

By default, Python's SQLite driver delays BEGIN until the first write. Releasing a SAVEPOINT can
then commit, and a transaction that has read cannot write after another one has written. Engines
prepared here use BEGIN IMMEDIATE, so writers queue for the lock, and WAL mode, so readers never
wait. A session that only reads should declare it::

    with Session(read_only(engine)) as session: ...

``backends.sqlite.unprepared`` is the alternative for an existing application. Other databases need
no set-up.
"""

import asyncio
import datetime as dt
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, Self, cast, runtime_checkable

import attrs
import sqlalchemy as sa
from sqlalchemy.dialects.sqlite.base import SQLiteCompiler
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.pool import ConnectionPoolEntry, StaticPool

from pragmatic_ddd.application.background.process import reset_in_child
from pragmatic_ddd.application.inputs.arguments import check_type, safe_repr
from pragmatic_ddd.errors import ConfigurationError, UnitOfWorkError
from pragmatic_ddd_sqlalchemy.backends.connection_options import (
    READ_ONLY,
    chosen_isolation_level,
    reads_only,
)
from pragmatic_ddd_sqlalchemy.backends.selection import find_backend, is_embedded, transactions_of
from pragmatic_ddd_sqlalchemy.backends.sqlite import preparation
from pragmatic_ddd_sqlalchemy.backends.sqlite.unprepared import (
    is_unprepared,
    mark_prepared,
    mark_unprepared,
)
from pragmatic_ddd_sqlalchemy.column_types.exact_decimal import ExactSqliteCompiler
from pragmatic_ddd_sqlalchemy.connections.forking import fork_gate
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.instrumentation.methods import use_subclass
from pragmatic_ddd_sqlalchemy.primitives.event_loops import can_await, running_loop

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

    type AnyEngine = "sa.Engine | AsyncEngine"
else:
    # attrs copies a converter's annotation to the constructor, where a container such as punq reads
    # it. A container cannot resolve a union, and importing AsyncEngine requires greenlet.
    AnyEngine = sa.Engine


_BUSY_TIMEOUT = dt.timedelta(seconds=30)
_ENGINE_ADVICE = "pass the result of create_engine()"

# Under concurrent use, StaticPool would commit half a claim, and AssertionPool would raise.
SINGLE_CONNECTION_POOLS = (sa.StaticPool, sa.AssertionPool)

_PREPARED = "pragmatic_ddd.prepared"


_WRITERS_OPTION = "pragmatic_ddd_sqlite_writers"


@runtime_checkable
class _AnyEngine(Protocol):
    """An ``Engine`` or an ``AsyncEngine``. Importing the latter requires greenlet."""

    def dispose(self) -> object: ...

    def execution_options(self, **options: object) -> object: ...


def create_sqlite_engine(
    path: str | Path, *, busy_timeout: dt.timedelta = _BUSY_TIMEOUT, **options: object
) -> sa.Engine:
    """Create a thread-safe engine for a SQLite file, prepared for units of work and the outbox.

    Args:
        path: The database file. It is created if it does not exist.
        busy_timeout: How long a writer waits for the write lock.
        **options: Passed to ``sqlalchemy.create_engine``.

    Raises:
        ConfigurationError: ``path`` is a URL or names an in-memory database.
    """
    if str(path).startswith("sqlite:"):
        raise _configuration_error(f"{str(path)!r} is a URL: pass a file path, such as 'shop.db'")
    engine = sa.create_engine(sa.URL.create("sqlite", database=str(path)), **options)
    if is_in_memory(engine):
        raise _configuration_error(
            f"{str(path)!r} is an in-memory database: use create_memory_engine()"
        )
    return make_sqlite_safe(engine, busy_timeout=busy_timeout)


def create_memory_engine() -> sa.Engine:
    """Create an in-memory SQLite engine for experiments and single-threaded tests.

    All callers share one connection, and therefore one transaction. ``refuse_unsafe`` rejects this
    engine for an eager publisher or a relay thread.
    """
    engine = sa.create_engine(
        "sqlite://", poolclass=StaticPool, connect_args={"check_same_thread": False}
    )
    return make_sqlite_safe(engine)


def make_sqlite_safe(engine: sa.Engine, *, busy_timeout: dt.timedelta = _BUSY_TIMEOUT) -> sa.Engine:
    """Prepare an existing SQLite engine before its first use. Other engines are unchanged.

    This enables WAL mode and full synchronization, and starts transactions with BEGIN IMMEDIATE, or
    with a plain BEGIN on ``read_only(engine)``. The foreign key setting is not changed. SQL that
    combines an ``ExactDecimalType`` with a number of a different scale is rejected in either
    operand order. A fork waits until no connection is in use, and closes the pooled ones. Switching
    a database that has tables to WAL mode logs a warning.

    For an ``AsyncEngine``, pass its ``sync_engine``. Only the event loop can close async
    connections, so call ``await engine.dispose()`` before a fork.

    Raises:
        TypeError: ``engine`` is not a ``sqlalchemy.Engine``, or ``busy_timeout`` is not a
            ``timedelta``.
    """
    check_type("busy_timeout", busy_timeout, dt.timedelta)
    if not isinstance(engine, sa.Engine):
        raise _not_an_engine(engine, "for an AsyncEngine, pass its sync_engine")
    if engine.dialect.name != "sqlite" or _is_prepared(engine):
        return engine
    in_memory = is_in_memory(engine)

    def prepare(connection: DBAPIConnection, entry: ConnectionPoolEntry, *_: object) -> None:
        if entry.info.get(_PREPARED):
            return
        preparation.prepare_connection(connection, engine.url, busy_timeout)
        entry.info[_PREPARED] = True

    if not is_unprepared(engine.dialect):
        _add_safeguards(engine)
    mark_prepared(engine)
    # Without the driver's BEGIN, SQLAlchemy would take every transaction for autocommit.
    engine.dialect.skip_autocommit_rollback = False
    add_listener(engine, "connect", prepare)
    add_listener(engine, "begin", preparation.begin)
    if in_memory or engine.dialect.is_async:  # open connections cannot be closed here
        add_listener(engine, "checkout", prepare)
    else:
        engine.dispose()
    return engine


def accept_unprepared_sqlite(engine: sa.Engine) -> sa.Engine:
    """Make a SQLite engine usable without changing its locking, its journal mode or its timeout.

    Other engines are unchanged, and so is one that ``make_sqlite_safe`` has prepared.
    """
    if not is_safe(engine):
        _add_safeguards(root_engine(engine))
        mark_unprepared(root_engine(engine))
    return engine


def read_only[E: _AnyEngine](engine: E) -> E:
    """Return a view of the engine, with the same pool, for sessions that only read.

    On SQLite its transactions do not take the write lock, so they neither wait for writers nor
    block them. Writes are not prevented, but may fail with "database is locked". On other databases
    the view behaves like the engine itself.

    Args:
        engine: An ``Engine`` or an ``AsyncEngine``.

    Raises:
        TypeError: ``engine`` is not an engine.
    """
    if not isinstance(engine, _AnyEngine):
        raise _not_an_engine(engine, _ENGINE_ADVICE)
    return engine.execution_options(**READ_ONLY)  # type: ignore[return-value]  # same type


def is_safe(engine: sa.Engine) -> bool:
    """Return false for a SQLite engine that is neither prepared nor accepted as unprepared."""
    return engine.dialect.name != "sqlite" or is_unprepared(engine.dialect) or _is_prepared(engine)


def is_in_memory(engine: sa.Engine) -> bool:
    """Return whether the engine uses an in-memory SQLite database."""
    return preparation.is_in_memory(engine)


def has_single_connection(engine: sa.Engine) -> bool:
    """Return whether all users of the engine share one connection."""
    return isinstance(engine.pool, SINGLE_CONNECTION_POOLS) or is_in_memory(engine)


def root_engine(engine: sa.Engine) -> sa.Engine:
    """Return the engine of which this one is an ``execution_options()`` view, or itself."""
    while hasattr(engine, "_proxied"):
        engine = engine._proxied  # noqa: SLF001  # SQLAlchemy has no public name for it
    return engine


def check_engine(engine: sa.Engine, *, allow_async: bool = False) -> None:
    """Check that the outbox can use an engine.

    Args:
        engine: The engine.
        allow_async: Whether it may be the ``sync_engine`` of an ``AsyncEngine``.

    Raises:
        ConfigurationError: The engine is async, in AUTOCOMMIT, read-only, or a SQLite engine
            without ``make_sqlite_safe``, or its host is the rest of a password.
        TypeError: ``engine`` is not an engine.
    """
    if not allow_async or not isinstance(engine, sa.Engine):
        check_sync_engine(engine)
    if "@" in (engine.url.host or "")[1:]:  # a leading @ names an abstract Unix socket
        raise _configuration_error(
            "the engine's URL has an @ after the credentials: in a password, write it as %40"
        )
    if _default_isolation_level(engine) == "AUTOCOMMIT":
        raise _configuration_error(
            f"{displayed_url(engine)} is in AUTOCOMMIT, so aggregates and their events would not "
            "be stored atomically: use an engine with transactions"
        )
    if reads_only(engine):
        raise _configuration_error(
            f"{displayed_url(engine)} is marked as read-only: pass the engine without read_only()"
        )
    if not is_safe(engine):
        raise _configuration_error(
            f"{engine.url} would begin transactions too late: create it with "
            "create_sqlite_engine(path), or call make_sqlite_safe(engine) first"
        )


def as_sync_engine(engine: AnyEngine) -> sa.Engine:
    """Return the engine itself, or the one that an ``AsyncEngine`` wraps."""
    return cast("sa.Engine", getattr(engine, "sync_engine", engine))


def check_sync_engine(engine: sa.Engine) -> None:
    """Check that an engine can be used without an event loop.

    Raises:
        ConfigurationError: The engine is async.
        TypeError: ``engine`` is not an engine.
    """
    dialect = getattr(engine, "dialect", None)
    if isinstance(dialect, sa.Dialect) and dialect.is_async and not can_await():
        raise _configuration_error(
            f"this needs a sync engine, but {dialect.name}+{dialect.driver} is async: pass one "
            "such as create_engine('postgresql+psycopg://...'), or use "
            "pragmatic_ddd_app.Application, which takes an AsyncEngine"
        )
    if not isinstance(engine, sa.Engine):
        raise _not_an_engine(engine, _ENGINE_ADVICE)


def refuse_unsafe(engine: sa.Engine) -> None:
    """Check that an engine can be shared with an eager publisher or another thread.

    Raises:
        ConfigurationError: Another thread would see a different database, or could commit this
            thread's unfinished transaction.
    """
    check_engine(engine, allow_async=True)
    if is_in_memory(engine):
        raise _configuration_error(
            f"{engine.url} is an in-memory database: another thread would see no tables, or "
            "commit this thread's transaction; use create_sqlite_engine(path)"
        )
    if isinstance(engine.pool, StaticPool):
        raise _configuration_error(
            f"{displayed_url(engine)} has one connection for all threads (StaticPool): one thread "
            "could commit another's transaction; use a different pool class"
        )


def check_same_database(engine: sa.Engine, store_engine: sa.Engine) -> None:
    """Check that a writer's engine uses the database that the store reads.

    Async sessions have a separate engine, so the backend and database name are compared. Hosts are
    not compared, because one of the engines may connect through a proxy.

    Raises:
        UnitOfWorkError: The databases differ, or the writer uses a SQLite engine without
            ``make_sqlite_safe``.
    """
    # This comes first, because advice on an engine's settings is useless for the wrong database.
    if engine.pool is not store_engine.pool and database_of(engine.url) != database_of(
        store_engine.url
    ):
        raise UnitOfWorkError(
            f"events are written to {displayed_url(engine)}, but the outbox is read from "
            f"{displayed_url(store_engine)}: no event would ever be sent. In a test of an "
            "Application, call the fixture outbox_tester(app, engine=engine) instead of attach(). "
            "Otherwise, use the same database name in both URLs, even behind a pooler"
        )
    if not is_safe(engine):
        raise UnitOfWorkError(
            f"{engine.url!r} would begin transactions too late: call "
            "pragmatic_ddd_sqlalchemy.make_sqlite_safe(engine) first; for an AsyncEngine, pass its "
            "sync_engine"
        )


def is_autocommit(connection: sa.Connection) -> bool:
    """Return whether SQLAlchemy or the driver has put the connection in AUTOCOMMIT."""
    if chosen_isolation_level(connection) == "AUTOCOMMIT":
        return True
    return transactions_of(connection.dialect).driver_commits(connection)


def displayed_url(engine: sa.Engine) -> str:
    """Format an engine's URL for a message. SQLAlchemy does not hide a password in the options."""
    return str(engine.url if is_embedded(engine.dialect) else engine.url.set(query={}))


def database_of(url: sa.URL) -> tuple[str, object]:
    """Return the backend and database of a URL, independently of driver and host."""
    backend = find_backend(url.get_backend_name())
    if backend is None:
        return url.get_backend_name(), url.database
    name = backend.name
    if backend.server is not None:
        return name, url.database
    if not url.database or ":memory:" in url.database:
        return name, object()  # each engine has a separate in-memory database
    return name, Path(url.database).resolve()


@attrs.define(eq=False)
class SqliteWriters:
    """Tracks which threads have a write transaction open on a prepared SQLite engine.

    A file has one write lock. A thread that holds it and waits for another writer is blocked until
    that writer times out. Use ``of`` to get an engine's tracker. On an async engine, it tracks
    tasks instead of threads. It does not see sessions of other engines for the same file.

    Attributes:
        engine: The engine. Transactions on ``read_only(engine)`` take no lock and are ignored.
    """

    engine: sa.Engine
    # Thread id by connection. There is no lock, because garbage collection can return an unclosed
    # connection to the pool at any point.
    _threads: dict[int, int] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._reset()
        add_listener(self.engine, "begin", self._note)
        add_listener(self.engine, "commit", self._end)
        add_listener(self.engine, "rollback", self._end)
        add_listener(self.engine, "reset", self._forget)
        add_listener(self.engine, "invalidate", self._forget)
        reset_in_child(self._reset)

    @classmethod
    def of(cls, engine: sa.Engine) -> Self:
        """Return the engine's single tracker, which lives as long as the engine."""
        known = engine.get_execution_options().get(_WRITERS_OPTION)
        if isinstance(known, cls):
            return known
        writers = cls(engine)
        engine.update_execution_options(**{_WRITERS_OPTION: writers})
        return writers

    def _reset(self) -> None:
        self._threads = {}

    def has_this_thread(self) -> bool:
        """Return whether the calling thread has a write transaction open."""
        return self._caller() in list(self._threads.values())

    def _caller(self) -> int:
        if self.engine.dialect.is_async and running_loop() is not None:
            return id(asyncio.current_task())
        return threading.get_ident()

    def _note(self, connection: sa.Connection) -> None:
        if not reads_only(connection):
            begun = connection.connection.dbapi_connection
            self._threads[id(begun)] = self._caller()

    def _end(self, connection: sa.Connection) -> None:
        if not connection.invalidated:
            self._forget(connection.connection.dbapi_connection)

    def _forget(self, connection: DBAPIConnection | None, *_: object) -> None:
        self._threads.pop(id(connection), None)


def _not_an_engine(given: object, advice: str) -> TypeError:
    return TypeError(f"engine must be a sqlalchemy.Engine, got {safe_repr(given)}: {advice}")


def _configuration_error(problem: str) -> ConfigurationError:
    return ConfigurationError([problem])


def _default_isolation_level(engine: sa.Engine) -> object:
    given: object = engine.get_execution_options().get("isolation_level")
    return given or getattr(engine.dialect, "_on_connect_isolation_level", None)


def _is_prepared(engine: sa.Engine) -> bool:
    targets = engine, root_engine(engine)
    return any(sa.event.contains(target, "begin", preparation.begin) for target in targets)


def _add_safeguards(engine: sa.Engine) -> None:
    """Set up what a SQLite engine needs whether or not it is prepared."""
    if engine.dialect.statement_compiler is SQLiteCompiler:
        use_subclass(engine.dialect, "statement_compiler", ExactSqliteCompiler)
    add_listener(engine, "invalidate", preparation.release_locks)
    if not is_in_memory(engine):
        fork_gate().hold_while_in_use(engine)
