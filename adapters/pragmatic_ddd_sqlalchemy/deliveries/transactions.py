"""The short transactions of a delivery store, on a pool of their own."""

import contextlib
import datetime as dt
import threading
from collections.abc import Callable
from typing import Protocol

import sqlalchemy as sa

from pragmatic_ddd.application.outbox.sending.timeouts import DatabaseWait
from pragmatic_ddd_sqlalchemy.backends.interfaces.deliveries import call_timeout
from pragmatic_ddd_sqlalchemy.backends.interfaces.shortcuts import (
    Shortcuts,
)
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of, outbox_dialect
from pragmatic_ddd_sqlalchemy.connections.pools import capacity_of
from pragmatic_ddd_sqlalchemy.connections.store_pool import StorePool
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.store.notifications import store_call
from pragmatic_ddd_sqlalchemy.tables import outbox_message
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

_MAX_CONNECTIONS = 5


class IWriteTransactions(Protocol):
    """Runs functions in transactions; see ``StoreTransactions``."""

    def write[T](self, work: Callable[[sa.Connection], T]) -> T: ...


class ITransactions(IWriteTransactions, Protocol):
    """All that a delivery store needs; see ``DeliveryTransactions``."""

    @property
    def locks_database(self) -> bool:
        """Whether ``write`` locks the whole database, so that a poll should read first."""

    @property
    def shortcuts(self) -> Shortcuts:
        """The shortcuts that the stores may take."""

    def read[T](self, work: Callable[[sa.Connection], T]) -> T: ...

    def single[T](self, work: Callable[[sa.Connection], T]) -> T: ...


class DeliveryTransactions:
    """Limits how long a transaction waits for the server, and how long the server waits for it.

    Without the second limit, a suspended or vanished process would keep its queues locked.
    """

    def __init__(self, engine: sa.Engine, tables: DurableTables, lease: dt.timedelta) -> None:
        dialect = outbox_dialect(outbox_message, engine.dialect)
        backend = backend_of(engine.dialect)
        self.locks_database = not backend.transactions.has_concurrent_writers
        self.shortcuts = backend.shortcuts
        self._timeout = call_timeout(lease)
        self._wait = DatabaseWait(engine.dialect, is_connect=False)
        self._writes = backend.deliveries.writes(lease)
        self._inner = StoreTransactions(
            engine,
            dialect,
            tables.deliveries,
            StorePool(engine, is_separate=True),
            begin_write=self._writes.begin,
        )
        writers = 1 if self.locks_database else _MAX_CONNECTIONS
        self._slots = threading.Semaphore(min(writers, capacity_of(engine) or writers))

    def write[T](self, work: Callable[[sa.Connection], T]) -> T:
        """Run ``work`` at READ COMMITTED and commit, again after a conflict."""
        with self._slots:
            return self._limited(lambda: self._write(work))

    def read[T](self, work: Callable[[sa.Connection], T]) -> T:
        """Run read-only ``work``."""
        with contextlib.nullcontext() if self.locks_database else self._slots:
            return self._limited(lambda: self._inner.read(work))

    def single[T](self, work: Callable[[sa.Connection], T]) -> T:
        """Run ``work`` of which only the last statement writes or locks, without a transaction.

        It must not rely on the planner settings.
        """
        with self._slots:
            return self._limited(lambda: self._inner.single(work, otherwise=self._write))

    def close(self) -> None:
        """Close the pool. The next call opens a new one."""
        self._inner.pool.close()

    def _write[T](self, work: Callable[[sa.Connection], T]) -> T:
        return self._inner.write(lambda connection: self._run(connection, work))

    def _limited[T](self, run: Callable[[], T]) -> T:
        with store_call(self._timeout) as watch, watch:
            watch.subject = self._wait  # for the relay's health check
            return run()

    def _run[T](self, connection: sa.Connection, work: Callable[[sa.Connection], T]) -> T:
        self._writes.open(connection)
        return work(connection)
