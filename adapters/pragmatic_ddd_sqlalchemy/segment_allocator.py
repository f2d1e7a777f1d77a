"""Id sequences in a table, shared by all processes that use the database.

Create each sequence once, in a migration or at start-up::

    allocator = SqlAlchemySegmentAllocator(engine)
    allocator.create("shop.order")

A sequence is never created implicitly, because a misspelled one would restart at 1. On SQLite, keep
the table in the application's file: another file could be restored out of sync with the data.
"""

import asyncio
import contextlib
import functools
from collections.abc import Callable

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError, IntegrityError, SQLAlchemyError
from sqlalchemy.util import concurrency

from pragmatic_ddd._redaction import redacted_text
from pragmatic_ddd.application.background.process import reset_in_child
from pragmatic_ddd.application.inputs.arguments import check_count, check_non_blank, of_type
from pragmatic_ddd.errors import (
    IdAllocationError,
    IdSequenceExhaustedError,
    OutboxStoreError,
    UnknownIdSequenceError,
)
from pragmatic_ddd.ports.identifiers import MAX_ID, IdSegment
from pragmatic_ddd_sqlalchemy.backends.connection_options import set_isolation_level
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.connections.engine import SqliteWriters, as_sync_engine, refuse_unsafe
from pragmatic_ddd_sqlalchemy.connections.failover import enable_failover
from pragmatic_ddd_sqlalchemy.connections.isolation import enable_safe_reset
from pragmatic_ddd_sqlalchemy.connections.redirects import effective_engine, redirect_of
from pragmatic_ddd_sqlalchemy.connections.store_pool import StorePool
from pragmatic_ddd_sqlalchemy.errors import is_conflict, is_read_only
from pragmatic_ddd_sqlalchemy.primitives.event_loops import can_await, running_loop, sleep
from pragmatic_ddd_sqlalchemy.tables import MAX_KEY_LENGTH, id_segment_table
from pragmatic_ddd_sqlalchemy.transactions import back_off

_MAX_ATTEMPTS = 8
_WOULD_DEADLOCK = (
    "this thread has a write transaction open on the same SQLite file and would deadlock"
)


@attrs.define(eq=False)
class SqlAlchemySegmentAllocator:
    """Reserves id segments in short, separate transactions at READ COMMITTED.

    It is thread-safe and can be used by several processes. Each call takes a connection from the
    pool, so the pool needs one more connection than the application's threads can hold at once.
    With an ``AsyncEngine``, each call opens its own connection instead. On an event loop, call it
    and its generators through ``pragmatic_ddd_app.run_sync``.

    Attributes:
        engine: The engine. For SQLite, use ``create_sqlite_engine``; in-memory databases are not
            supported. A forked child starts with an empty pool, so it never uses its parent's
            connections.
        table: A table from ``id_segment_table``.

    Raises:
        ConfigurationError: The engine is in AUTOCOMMIT, in-memory, or a SQLite engine
            without ``make_sqlite_safe``.
        TypeError: An argument has the wrong type.
    """

    engine: sa.Engine = attrs.field(converter=as_sync_engine)
    table: sa.Table = attrs.field(
        factory=lambda: id_segment_table(sa.MetaData()), validator=of_type(sa.Table)
    )
    _writers: SqliteWriters | None = attrs.field(default=None, init=False, repr=False)
    _parent_pool: sa.Pool | None = attrs.field(default=None, init=False, repr=False)
    _first_ids: dict[str, int] = attrs.field(factory=dict, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        refuse_unsafe(self.engine)
        enable_failover(self.engine)
        enable_safe_reset(self.engine)
        if not transactions_of(self.engine.dialect).has_concurrent_writers:
            self._writers = SqliteWriters.of(self.engine)
        if not self.engine.dialect.is_async:
            reset_in_child(self._reset_pool_after_fork)

    def _reset_pool_after_fork(self) -> None:
        # Keep a reference: garbage collection could close the parent's connections.
        self._parent_pool = self.engine.pool
        self.engine.dispose(close=False)

    def create(self, sequence: str, *, first: int = 1) -> None:
        """Create a sequence unless it already exists.

        Args:
            sequence: The name, at most 200 characters long.
            first: The first id. It must be greater than every id already in use.

        Raises:
            IdAllocationError: The database failed, or the call would deadlock with a transaction
                that this thread has open.
            TypeError: ``sequence`` is not a string, or ``first`` is not an integer.
            ValueError: ``sequence`` is blank or too long, or ``first`` is below 1 or too large.
        """
        check_non_blank("sequence", sequence)
        if len(sequence) > MAX_KEY_LENGTH:
            raise ValueError(
                f"sequence must have at most {MAX_KEY_LENGTH} characters, got {sequence!r:.60}"
            )
        check_count("first", first)
        if first > MAX_ID:
            raise ValueError(f"first must be at most {MAX_ID}, got {first}")
        self._first_ids[sequence] = first
        if self._take_in_test(sequence, 0) is not None:
            return
        self._in_own_transaction(
            sequence, lambda connection: self._insert(connection, sequence, first)
        )

    def allocate(self, sequence: str, *, size: int) -> IdSegment:
        check_non_blank("sequence", sequence)
        check_count("size", size)
        if ids := self._take_in_test(sequence, size):
            return IdSegment(sequence, ids[0], ids[-1])
        return self._in_own_transaction(
            sequence, lambda connection: self._reserve(connection, sequence, size)
        )

    def would_wait_for_caller(self) -> bool:
        return self._writers is not None and self._writers.has_this_thread()

    def yielding_sleep(self) -> Callable[[float], None] | None:
        """Return how the caller must wait for an allocation, or ``None`` if it may block.

        Raises:
            RuntimeError: The engine is async, and the caller would block its event loop.
        """
        if not self.engine.dialect.is_async or running_loop() is None:
            return None
        if not can_await():
            raise RuntimeError(
                "this could block the event loop: call it through pragmatic_ddd_app.run_sync, as "
                "in await run_sync(ids.next_id)"
            )
        return sleep

    def _take_in_test(self, sequence: str, count: int) -> range | None:
        """Return ids from a tester's database, if it replaces this one. Generators call it too."""
        redirect = redirect_of(self.engine)
        if redirect is None:
            return None
        self.yielding_sleep()  # rejects a call that would block the loop, as in production
        # A suite's own database lacks the sequences that migrations or imports have created.
        default = None if effective_engine(self.engine) is self.engine else 1
        first = self._first_ids.get(sequence, default)
        lowest = redirect.take_ids(self.table, sequence, count, first)
        return range(lowest, lowest + count)

    def _insert(self, connection: sa.Connection, sequence: str, first: int) -> None:
        if self._last_id(connection, sequence) is None:
            row = {"sequence": sequence, "last_id": first - 1}
            connection.execute(sa.insert(self.table).values(row))

    def _reserve(self, connection: sa.Connection, sequence: str, size: int) -> IdSegment:
        last = self._last_id(connection, sequence)
        if last is None:
            raise UnknownIdSequenceError(
                sequence, f"not found in table {self.table.fullname}: call create() first"
            )
        if size > MAX_ID - last:
            raise IdSequenceExhaustedError(sequence, f"{last} + {size} > {MAX_ID}")
        ids = self.table.c
        updated = connection.execute(
            sa.update(self.table)
            .where(ids.sequence == sequence, ids.last_id == last)
            .values(last_id=last + size)
        )
        if updated.rowcount != 1:  # never reserve a segment twice, even if the row lock failed
            raise IdAllocationError(sequence, "the sequence was updated concurrently")
        return IdSegment(sequence, last + 1, last + size)

    def _last_id(self, connection: sa.Connection, sequence: str) -> int | None:
        """Lock a sequence's row and return its last id, or ``None`` if it does not exist."""
        ids = self.table.c
        found = connection.execute(
            sa.select(ids.sequence, ids.last_id).where(ids.sequence == sequence).with_for_update()
        ).one_or_none()
        # MySQL and MariaDB ignore trailing spaces: "order " matches "order".
        return found.last_id if found is not None and found.sequence == sequence else None

    def _in_own_transaction[T](self, sequence: str, work: Callable[[sa.Connection], T]) -> T:
        if self.would_wait_for_caller():
            raise IdAllocationError(sequence, _WOULD_DEADLOCK)
        if self.yielding_sleep() is not None:  # closing the pool joins a thread
            in_thread = asyncio.to_thread(self._in_own_transaction, sequence, work)
            return concurrency.await_only(in_thread)
        try:
            for attempt in range(1, _MAX_ATTEMPTS):
                try:
                    return self._once(work)
                except DBAPIError as error:
                    if not _is_retryable(error):
                        raise
                back_off(attempt)
            return self._once(work)
        except (SQLAlchemyError, OutboxStoreError) as error:
            raise IdAllocationError(sequence, self._describe(error)) from error

    def _once[T](self, work: Callable[[sa.Connection], T]) -> T:
        if not self.engine.dialect.is_async:
            return self._transact(work, self.engine)
        # The engine's own connections belong to the application's event loop.
        with contextlib.closing(StorePool(self.engine)) as pool:
            return pool.run(functools.partial(self._transact, work))

    def _transact[T](self, work: Callable[[sa.Connection], T], engine: sa.Engine) -> T:
        with engine.connect() as connection:
            if self._writers is None:
                set_isolation_level(connection, "READ COMMITTED")
            with connection.begin():
                transactions_of(connection.dialect).take_write_lock(connection, self.table)
                return work(connection)

    def _describe(self, error: Exception) -> str:
        text = redacted_text(f"{type(error).__name__}: {getattr(error, 'orig', error)}", error)
        if self.table.name in text:
            text += f"; if table {self.table.fullname} is missing, create it with id_segment_ddl()"
        return text


def _is_retryable(error: DBAPIError) -> bool:
    """Return whether a retry may succeed. Concurrent ``create`` calls raise ``IntegrityError``."""
    return isinstance(error, IntegrityError) or is_conflict(error) or is_read_only(error)
