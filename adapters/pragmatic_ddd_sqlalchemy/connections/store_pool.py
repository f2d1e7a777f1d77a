"""The connection pool of an outbox store's own transactions.

A separate pool keeps the relay working while the application holds all its connections. An async
engine always needs one, because its connections belong to the application's event loop. The store
then uses the same driver on a loop of its own, so the relay neither waits for that loop nor delays
it::

    relay thread ──run──▶ store's event loop ──▶ separate pool ──▶ async driver

For an engine whose connector works only on the application's loop, see ``application_loop``.
"""

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import attrs
import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd.application.process import reset_in_child
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy.connections.application_loop import (
    application_loop_of,
    callback_loop,
    is_wrong_loop,
)
from pragmatic_ddd_sqlalchemy.connections.engine import has_single_connection
from pragmatic_ddd_sqlalchemy.connections.event_loops import LoopThread, call_on, close_connections
from pragmatic_ddd_sqlalchemy.connections.pools import with_new_pool
from pragmatic_ddd_sqlalchemy.connections.untraced import untraced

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
    # By the application's loop that they are used on, or by None.
    _own: dict[asyncio.AbstractEventLoop | None, sa.Engine] = attrs.field(factory=dict, init=False)
    _inherited: list[sa.Engine] = attrs.field(factory=list, init=False)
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
        with untraced():
            if not self.engine.dialect.is_async:
                return work(self._engine_for(None))
            try:
                return self._run_on_a_loop(work)
            except Exception as error:
                if is_wrong_loop(error):
                    raise application_loop_of(self.engine).wrong_loop_error(error) from error
                raise

    def close(self) -> None:
        """Close the separate pools and the event loop. The next call opens new ones."""
        for loop in list(self._own):
            self._close_pool(loop)
        self._thread.stop()

    def _run_on_a_loop(self, work: Callable[[sa.Engine], T]) -> T:
        application = application_loop_of(self.engine)
        loop = application.available()
        if loop is None or not application.is_required:
            token = callback_loop.set(loop)
            try:
                return call_on(self._thread.loop, _run_async(work, self._engine_for(None)))
            except Exception as error:
                if loop is None or not is_wrong_loop(error):
                    raise
                application.has_failed_elsewhere = True
            finally:
                callback_loop.reset(token)
        try:
            return self._call_on_application(loop, _run_async(work, self._engine_for(loop)))
        finally:
            if not application.is_required:  # as this call has shown
                self._close_pool(loop)

    def _call_on_application(
        self, loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T]
    ) -> T:
        application = application_loop_of(self.engine)
        try:
            return call_on(loop, coroutine, cancel_if=lambda: application.available() is not loop)
        except concurrent.futures.CancelledError as error:
            raise OutboxStoreError(
                "the call to the database was interrupted, because the application's event loop "
                "has stopped or is blocked by shutdown()"
            ) from error

    def _engine_for(self, loop: asyncio.AbstractEventLoop | None) -> sa.Engine:
        if not self.is_separate:
            return self.engine
        with self._lock:
            if loop not in self._own:
                self._own[loop] = with_new_pool(self.engine)
            return self._own[loop]

    def _close_pool(self, loop: asyncio.AbstractEventLoop | None) -> None:
        with self._lock:
            own = self._own.pop(loop, None)
        if own is None:
            return
        if not own.dialect.is_async:
            own.pool.dispose()
        elif loop is None:
            call_on(self._thread.loop, close_connections(own.pool))
        elif loop is application_loop_of(own).available():
            with contextlib.suppress(OutboxStoreError):
                self._call_on_application(loop, close_connections(own.pool))
        elif not loop.is_closed():  # waiting would block it
            asyncio.run_coroutine_threadsafe(close_connections(own.pool), loop)

    def _reset_after_fork(self) -> None:
        # Keep a reference: garbage collection could close the parent's connections.
        self._inherited += self._own.values()
        self._own, self._lock = {}, threading.Lock()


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
