"""Takes segment ids from a test's database or transaction, instead of the application's."""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any
from weakref import WeakKeyDictionary

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import UnknownIdSequenceError
from pragmatic_ddd_pytest.rows import has_begun_in_sqlite
from pragmatic_ddd_sqlalchemy.backends.connection_options import reads_only
from pragmatic_ddd_sqlalchemy.connections.engine import has_single_connection
from pragmatic_ddd_sqlalchemy.connections.redirects import redirecting
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener, remove_listener
from pragmatic_ddd_sqlalchemy.primitives.event_loops import can_await


@attrs.define(kw_only=True, eq=False)
class RedirectedSequences:
    """Implements ``IRedirect``. It runs in the caller's thread, which owns the test's connection.

    Attributes:
        target: The test's engine, or the connection of its transaction.
        run: Runs a function where the connections of an async engine can be used.
    """

    target: sa.Engine | sa.Connection
    run: Callable[[Callable[[], int]], int]
    # A rollback restores a sequence's row, but must not release its ids.
    _last_ids: dict[tuple[str, str], int] = attrs.field(factory=dict, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)
    _threads: WeakKeyDictionary[sa.Connection, int] = attrs.field(
        factory=WeakKeyDictionary, init=False
    )

    @property
    def engine(self) -> sa.Engine:
        return self.target.engine

    @contextlib.contextmanager
    def replacing(self, source: sa.Engine) -> Iterator[None]:
        """Serve the allocators of an engine for a block."""

        def note_begin(connection: sa.Connection) -> None:
            if has_single_connection(self.engine) or not reads_only(connection):
                with self._lock:
                    self._threads[connection] = threading.get_ident()

        add_listener(self.engine, "begin", note_begin)
        try:
            with redirecting(source, self):
                yield
        finally:
            remove_listener(self.engine, "begin", note_begin)

    def take_ids(self, table: sa.Table, sequence: str, count: int, first: int | None) -> int:
        take = functools.partial(self._take, table, sequence, count, first)
        return take() if can_await() else self.run(take)

    def _take(self, table: sa.Table, sequence: str, count: int, first: int | None) -> int:
        try:
            return self._take_once(table, sequence, count, first)
        except sa.exc.IntegrityError:  # another thread has created the sequence
            return self._take_once(table, sequence, count, first)

    def _take_once(self, table: sa.Table, sequence: str, count: int, first: int | None) -> int:
        is_row = table.c.sequence == sequence
        query = sa.select(table.c.last_id).where(is_row).with_for_update()
        with self._transaction() as connection:
            has_table = sa.inspect(connection).has_table(table.name, table.schema)
            stored: int | None = connection.scalar(query) if has_table else None
            if stored is None and first is None:
                problem = f"not found in table {table.fullname}: call create() first"
                raise UnknownIdSequenceError(sequence, problem)
            last_id = (first or 1) - 1 if stored is None else stored
            with self._lock:
                last_id = max(last_id, self._last_ids.get((table.fullname, sequence), 0)) + count
                self._last_ids[table.fullname, sequence] = last_id
            if has_table:
                write: Any = sa.insert(table) if stored is None else sa.update(table).where(is_row)
                connection.execute(write.values(sequence=sequence, last_id=last_id))
        return last_id - count + 1

    def _transaction(self) -> contextlib.AbstractContextManager[sa.Connection]:
        """Join the caller's transaction where a second one would wait for it."""
        if isinstance(self.target, sa.Connection):
            return contextlib.nullcontext(self.target)
        with self._lock:
            begun = list(self._threads.items())
        for connection, thread in begun:
            if thread == threading.get_ident() and has_begun_in_sqlite(connection):
                return contextlib.nullcontext(connection)
        return self.target.begin()
