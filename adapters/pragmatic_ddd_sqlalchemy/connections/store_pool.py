"""The connection pool of an outbox store's own transactions.

A separate pool keeps the relay working while the application holds all its connections. An async
engine always needs one, because its connections belong to the application's event loop. The store
then uses the same driver on a loop of its own, so the relay neither waits for that loop nor delays
it::

    relay thread ──run──▶ store's event loop ──▶ separate pool ──▶ async driver
"""

import asyncio
import copy
import threading
from collections.abc import Callable
from typing import TypeVar

import attrs
import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd.application.process import reset_in_child
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy.connections.engine import has_single_connection, root_engine
from pragmatic_ddd_sqlalchemy.connections.event_loops import LoopThread, call_on, close_connections

T = TypeVar("T")


@attrs.define(eq=False)
class StorePool:
    """Runs database work from any thread, on a sync or an async driver. Thread-safe.

    Attributes:
        engine: The application's engine; for an ``AsyncEngine``, its ``sync_engine``.
        is_separate: Whether to use a separate pool even for a sync driver. It is ignored for
            SQLite, where writers queue for one lock anyway.
    """

    engine: sa.Engine
    is_separate: bool = False
    _thread: LoopThread = attrs.field(factory=lambda: LoopThread("outbox-store-loop"), init=False)
    _own: sa.Engine | None = attrs.field(default=None, init=False)
    _inherited: list[sa.Engine | None] = attrs.field(factory=list, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def __attrs_post_init__(self) -> None:
        dialect = self.engine.dialect
        is_wanted = dialect.is_async or (self.is_separate and dialect.name != "sqlite")
        self.is_separate = is_wanted and not has_single_connection(self.engine)
        reset_in_child(self._reset_after_fork)

    def run(self, work: Callable[[sa.Engine], T]) -> T:
        """Call ``work`` with the engine to connect to, and return its result.

        Raises:
            OutboxStoreError: An async driver could not connect, or its call was interrupted.
        """
        engine = self._own_engine() if self.is_separate else self.engine
        if not engine.dialect.is_async:
            return work(engine)
        return call_on(self._thread.loop, _run_async(work, engine))

    def close(self) -> None:
        """Close the separate pool and the event loop. The next call opens new ones."""
        with self._lock:
            own, self._own = self._own, None
        if own is not None:
            if own.dialect.is_async:
                call_on(self._thread.loop, close_connections(own.pool))
            else:
                own.pool.dispose()
        self._thread.stop()

    def _own_engine(self) -> sa.Engine:
        with self._lock:
            if self._own is None:
                self._own = _with_new_pool(self.engine)
            return self._own

    def _reset_after_fork(self) -> None:
        # Keep a reference: garbage collection could close the parent's connections.
        self._inherited.append(self._own)
        self._own, self._lock = None, threading.Lock()


def _with_new_pool(engine: sa.Engine) -> sa.Engine:
    """Return a copy with the same connect arguments, listeners and options, and an empty pool."""
    root = root_engine(engine)
    own = copy.copy(root)
    own.pool = root.pool.recreate()
    return own if engine is root else own.execution_options(**engine.get_execution_options())


async def _run_async(work: Callable[[sa.Engine], T], engine: sa.Engine) -> T:
    try:
        result: T = await greenlet_spawn(work, engine)
    except asyncio.CancelledError as error:
        raise OutboxStoreError("the call to the database was interrupted") from error
    except Exception as error:
        # SQLAlchemy does not wrap all errors of a connecting asyncpg in DB-API errors.
        if isinstance(error, OSError) or type(error).__module__.startswith("asyncpg."):
            raise OutboxStoreError(f"{type(error).__name__}: {error}") from error
        raise
    return result
