"""A connection pool that uses as few connections as it can, so that the others can be closed.

SQLAlchemy's pool rotates through its connections, so even one poll a second keeps all of them in
use. It has no public way to change that order in a copy, or to remove a single connection. Each
concurrent caller therefore borrows its own copy of the engine, whose pool holds one connection.
"""

import asyncio
import contextlib
import functools
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from weakref import WeakSet

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import TimeoutError as PoolTimeoutError
from sqlalchemy.pool import ConnectionPoolEntry
from sqlalchemy.util import await_only

from pragmatic_ddd_sqlalchemy.backends.interfaces.connections import IConnections
from pragmatic_ddd_sqlalchemy.backends.selection import find_backend
from pragmatic_ddd_sqlalchemy.connections.pools import capacity_of, with_new_pool
from pragmatic_ddd_sqlalchemy.connections.shortages import shortage_of
from pragmatic_ddd_sqlalchemy.errors import is_too_many_connections
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.primitives.event_loops import sleep

# Polls with similar intervals coincide, which would keep a connection open for each of them. In a
# quiet pool, with fewer than this many calls in this time, they take turns on the first one.
_QUIET_CALLS = 20
_QUIET_SECONDS = 2.0
_TURN_SECONDS = 0.1  # a longer call is not worth waiting for
_SHORTAGE_TURN_SECONDS = 2.0  # while the server refuses connections, all calls take turns
_TURN_CHECK_SECONDS = 0.002


@attrs.define(eq=False)
class _EngineCopy:
    engine: sa.Engine
    connections: IConnections | None  # the id allocator also works on unsupported databases
    entries: WeakSet[ConnectionPoolEntry] = attrs.Factory(WeakSet)
    borrowers: int = 0
    borrowed_at: float = 0.0
    returned_at: float = 0.0

    def is_spare(self, unused_since: float) -> bool:
        pool = self.engine.pool
        has_several = isinstance(pool, sa.QueuePool) and pool.checkedin() > 1
        is_unused = self.returned_at <= unused_since or any(self._expiring())
        return not self.borrowers and (has_several or is_unused)

    def replace_expiring(self) -> None:
        """Have the pool reconnect before it pings such a connection or passes it to a listener."""
        for entry in self._expiring():
            entry.invalidate(soft=True)

    def _expiring(self) -> Iterable[ConnectionPoolEntry]:
        return () if self.connections is None else self.connections.expiring(self.entries)


class ShrinkingPool:
    """Lends out copies of an engine, within the limit and the timeout of its pool. Thread-safe.

    With an async driver, all borrowers must run on the same event loop.
    """

    def __init__(self, engine: sa.Engine) -> None:
        self._engine = engine
        self._capacity = capacity_of(engine) or sys.maxsize
        self._timeout = engine.pool.timeout() if isinstance(engine.pool, sa.QueuePool) else None
        semaphore = asyncio.Semaphore if engine.dialect.is_async else threading.Semaphore
        self._slots = semaphore(self._capacity)
        self._copies: list[_EngineCopy] = []
        self._call_times = deque([-math.inf], maxlen=_QUIET_CALLS)
        self._has_connected = False
        self._is_closed = False
        self._shortage = shortage_of(engine)
        self._lock = threading.RLock()  # a signal handler may call the store

    @property
    def can_shrink(self) -> bool:
        """Whether it may hold connections that could become spare."""
        return bool(self._copies) and isinstance(self._engine.pool, sa.QueuePool)

    def run[T](self, work: Callable[[sa.Engine], T]) -> T:
        """Call ``work`` with the oldest free copy, whose connection has prepared most statements.

        Raises:
            sqlalchemy.exc.TimeoutError: None became free within the engine's ``pool_timeout``.
        """
        with self._borrow() as copy:
            try:
                return work(copy.engine)
            except Exception as error:
                is_additional = not copy.entries and copy not in self._copies[:1]
                if not (is_additional and is_too_many_connections(error)):
                    raise
        # Two calls overlapped, and the server refused a connection for the second. That call has
        # sent nothing, so it can take its turn on the first connection, as later calls will.
        self._shortage.note_refusal()  # an engine with a ``creator`` has not done so
        with self._borrow() as copy:
            return work(copy.engine)

    def remove_spare(self, idle_seconds: float) -> list[sa.Pool]:
        """Remove the copies that were not needed for this long. The caller closes their pools."""
        unused_since = time.monotonic() - idle_seconds
        with self._lock:
            return self._remove([copy for copy in self._copies if copy.is_spare(unused_since)])

    def remove_extra(self) -> list[sa.Pool]:
        """Remove the free copies other than the first. The caller closes their pools."""
        with self._lock:
            return self._remove([copy for copy in self._copies[1:] if not copy.borrowers])

    def remove_all(self) -> list[sa.Pool]:
        """Remove all copies. The caller closes their pools, and running calls close their own."""
        with self._lock:
            self._is_closed = True
            return self._remove(self._copies)

    def _remove(self, copies: list[_EngineCopy]) -> list[sa.Pool]:
        self._copies = [copy for copy in self._copies if copy not in copies]
        return [copy.engine.pool for copy in copies]

    @contextlib.contextmanager
    def _borrow(self) -> Iterator[_EngineCopy]:
        if not self._acquire_slot():
            raise PoolTimeoutError(
                f"all {self._capacity} connection(s) of the store's pool were in use for "
                f"{self._timeout} s: raise the engine's pool_size or max_overflow"
            )
        try:
            copy = self._take_copy()
            try:
                yield copy
            finally:
                with self._lock:
                    copy.borrowers -= 1
                    copy.returned_at = time.monotonic()
                # Disposing of a pool does not close a connection that is returned to it later.
                if self._is_closed:
                    copy.engine.pool.dispose()
        finally:
            self._slots.release()

    def _acquire_slot(self) -> bool:
        if isinstance(self._slots, asyncio.Semaphore):
            return await_only(_acquire_within(self._slots, self._timeout))
        return self._slots.acquire(timeout=self._timeout)

    def _take_copy(self) -> _EngineCopy:
        self._call_times.append(time.monotonic())
        waited_seconds = 0.0
        while True:
            with self._lock:
                if not self._should_wait_for_first(waited_seconds):
                    copy = self._free_copy() or self._add_copy()
                    copy.borrowers += 1
                    copy.borrowed_at = time.monotonic()
                    copy.replace_expiring()
                    return copy
            sleep(_TURN_CHECK_SECONDS)
            waited_seconds += _TURN_CHECK_SECONDS

    def _should_wait_for_first(self, waited_seconds: float) -> bool:
        if not self._copies or self._free_copy() is self._copies[0]:
            return False
        if self._shortage.is_current:
            return waited_seconds < _SHORTAGE_TURN_SECONDS
        if waited_seconds >= _TURN_SECONDS:
            return False
        now = time.monotonic()
        is_quiet = now - self._call_times[0] > _QUIET_SECONDS
        return is_quiet and now - self._copies[0].borrowed_at < _TURN_SECONDS

    def _free_copy(self) -> _EngineCopy | None:
        # The first connection initializes the dialect, and only callers of its pool wait for that.
        must_share = not (self._has_connected and self.can_shrink)
        return next((copy for copy in self._copies if must_share or not copy.borrowers), None)

    def _add_copy(self) -> _EngineCopy:
        backend = find_backend(self._engine.dialect.name)
        connections = None if backend is None else backend.connections
        copy = _EngineCopy(with_new_pool(self._engine), connections)
        add_listener(copy.engine.pool, "connect", functools.partial(self._on_connect, copy.entries))
        add_listener(copy.engine.pool, "invalidate", self._on_invalidate)
        self._copies.append(copy)
        return copy

    def _on_connect(
        self, entries: WeakSet[ConnectionPoolEntry], _connection: object, entry: ConnectionPoolEntry
    ) -> None:
        with self._lock:
            entries.add(entry)
            self._has_connected = True

    def _on_invalidate(
        self, _connection: object, lost: ConnectionPoolEntry, _error: object
    ) -> None:
        """Replace the other connections at their next use, so that an outage fails one call."""
        with self._lock:
            others = [entry for copy in self._copies for entry in copy.entries if entry is not lost]
        for entry in others:
            entry.invalidate(soft=True)


async def _acquire_within(semaphore: asyncio.Semaphore, seconds: float | None) -> bool:
    try:
        async with asyncio.timeout(seconds):
            return await semaphore.acquire()
    except TimeoutError:
        return False
