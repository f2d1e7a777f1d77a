"""The short transactions of a delivery store, on a pool of their own."""

import contextlib
import datetime as dt
import functools
import math
import threading
import time
from collections.abc import Callable
from typing import Protocol, TypeVar

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.postgresql.suspension import (
    suspension_limit,
    terminate_suspended,
)
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of, outbox_dialect
from pragmatic_ddd_sqlalchemy.connections.pools import capacity_of
from pragmatic_ddd_sqlalchemy.connections.store_pool import StorePool
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.store.notifications import store_call
from pragmatic_ddd_sqlalchemy.tables import outbox_message
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

T = TypeVar("T")

_MAX_CONNECTIONS = 5
_MIN_TIMEOUT = dt.timedelta(seconds=10)
# The tables grow and shrink faster than their statistics, and every statement has an index.
_DISABLED = ("enable_seqscan", "enable_bitmapscan", "enable_hashjoin", "enable_mergejoin", "jit")


def suspension_marker(lease: dt.timedelta) -> str:
    """Return the PostgreSQL call that lets others terminate a session whose client is suspended."""
    return suspension_limit(2 * _idle_seconds(lease))  # its own process would have given up


def _timeout(lease: dt.timedelta) -> dt.timedelta:
    return max(lease / 2, _MIN_TIMEOUT)


def _idle_seconds(lease: dt.timedelta) -> int:
    return math.ceil(_timeout(lease).total_seconds() / 2)


class IWriteTransactions(Protocol):
    """Runs functions in transactions; see ``StoreTransactions``."""

    def write(self, work: Callable[[sa.Connection], T]) -> T: ...


class ITransactions(IWriteTransactions, Protocol):
    """All that a delivery store needs; see ``DeliveryTransactions``."""

    @property
    def locks_database(self) -> bool:
        """Whether ``write`` locks the whole database, so that a poll should read first."""

    @property
    def has_writing_ctes(self) -> bool:
        """Whether one statement may change several tables."""

    @property
    def uses_mysql_statements(self) -> bool:
        """Whether the short statements for MySQL and MariaDB may be used."""

    def read(self, work: Callable[[sa.Connection], T]) -> T: ...

    def single(self, work: Callable[[sa.Connection], T]) -> T: ...


class DeliveryTransactions:
    """Limits how long a transaction waits for the server, and how long the server waits for it.

    Without the second limit, a suspended or vanished process would keep its queues locked.
    """

    def __init__(self, engine: sa.Engine, tables: DurableTables, lease: dt.timedelta) -> None:
        dialect = outbox_dialect(outbox_message, engine.dialect)
        backend = backend_of(engine.dialect)
        self.locks_database = not backend.transactions.has_concurrent_writers
        self.has_writing_ctes = engine.dialect.name == "postgresql"
        self._timeout = _timeout(lease)
        self._idle_seconds = _idle_seconds(lease)
        is_mysql = engine.dialect.name in ("mysql", "mariadb")
        self.uses_mysql_statements = is_mysql
        begin_limited = functools.partial(
            backend.connections.begin_with_idle_limit, seconds=self._idle_seconds
        )
        self._inner = StoreTransactions(
            engine,
            dialect,
            tables.deliveries,
            StorePool(engine, is_separate=True),
            begin_write=begin_limited if is_mysql else sa.Connection.begin,
        )
        settings = dict.fromkeys(_DISABLED, "off")
        settings["idle_in_transaction_session_timeout"] = f"{self._idle_seconds}s"
        calls = (f"set_config('{name}', '{value}', true)" for name, value in settings.items())
        self._postgresql_opening = f"SELECT {', '.join(calls)}, {suspension_marker(lease)}"
        self._terminate_at = 0.0
        writers = 1 if self.locks_database else _MAX_CONNECTIONS
        self._slots = threading.Semaphore(min(writers, capacity_of(engine) or writers))

    def write(self, work: Callable[[sa.Connection], T]) -> T:
        """Run ``work`` at READ COMMITTED and commit, again after a conflict."""
        with self._slots:
            return self._limited(lambda: self._write(work))

    def read(self, work: Callable[[sa.Connection], T]) -> T:
        """Run read-only ``work``."""
        with contextlib.nullcontext() if self.locks_database else self._slots:
            return self._limited(lambda: self._inner.read(work))

    def single(self, work: Callable[[sa.Connection], T]) -> T:
        """Run ``work`` of which only the last statement writes or locks, without a transaction.

        It must not rely on the planner settings.
        """
        with self._slots:
            return self._limited(lambda: self._inner.single(work, otherwise=self._write))

    def close(self) -> None:
        """Close the pool. The next call opens a new one."""
        self._inner.pool.close()

    def _write(self, work: Callable[[sa.Connection], T]) -> T:
        return self._inner.write(lambda connection: self._run(connection, work))

    def _limited(self, run: Callable[[], T]) -> T:
        with store_call(self._timeout) as watch, watch:
            return run()

    def _run(self, connection: sa.Connection, work: Callable[[sa.Connection], T]) -> T:
        if connection.dialect.name == "postgresql":
            if (now := time.monotonic()) >= self._terminate_at:
                self._terminate_at = now + self._idle_seconds / 2
                terminate_suspended(connection)
            connection.exec_driver_sql(self._postgresql_opening)
        return work(connection)
