"""The outbox rows that one test has stored.

Inserts are recorded in memory, and the table shows which of them were committed. Rows of other
tests and processes are never read, so the tables need not exist when a test begins.
"""

import asyncio
import contextlib
import datetime as dt
from collections.abc import Callable, Iterator, Sequence
from weakref import WeakSet

import attrs
import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import (
    OutboxMessage,
    OutboxMode,
    OutboxStatus,
    Reservation,
    StoredMessage,
)
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, read_only
from pragmatic_ddd_sqlalchemy.backends.connection_options import reads_only
from pragmatic_ddd_sqlalchemy.backends.interfaces.shortcuts import (
    NO_SHORTCUTS,
    Shortcuts,
)
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.connections.store_pool import StorePool
from pragmatic_ddd_sqlalchemy.errors import translated
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener, remove_listener
from pragmatic_ddd_sqlalchemy.primitives.event_loops import running_loop
from pragmatic_ddd_sqlalchemy.store.internals import IInserter

_logger = get_logger(__name__)


@attrs.define(eq=False)
class RecordedRows:
    """Reads and updates a test's rows. On an async engine, call it through ``greenlet_spawn``.

    Attributes:
        outbox_store: The application's store.
        connection: The connection of the test's transaction, if it has one.
    """

    outbox_store: SqlAlchemyOutboxStore
    connection: sa.Connection | None = None
    _inserter: IInserter = attrs.field(init=False)
    _inserted: dict[int, StoredMessage] = attrs.field(factory=dict, init=False)
    _sent: set[str] = attrs.field(factory=set, init=False)
    _begun: WeakSet[sa.Connection] = attrs.field(factory=WeakSet, init=False)
    _used_pool: sa.Pool | None = attrs.field(default=None, init=False)

    @property
    def holds_connection(self) -> bool:
        """Whether the test's transaction is open, so that the engine must not be disposed of."""
        return self.connection is not None and not self.connection.closed

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Record the store's inserts, and delete the undelivered rows afterwards."""
        store = self.outbox_store
        # Sessions and recorders hold the store itself, so it cannot be replaced.
        internals = store.internals
        self._inserter = internals.inserter
        internals.inserter = self
        notifier = internals.notifier
        internals.notifier = None  # it would start a thread
        note = self._note_begin
        add_listener(store.engine, "begin", note)
        try:
            yield
        finally:
            remove_listener(store.engine, "begin", note)
            internals.inserter = self._inserter
            internals.notifier = notifier
            self._delete_pending()

    def store(
        self,
        connection: sa.Connection,
        messages: Sequence[OutboxMessage],
        reservation: Reservation | None,
        mode: OutboxMode,
    ) -> list[StoredMessage]:
        """Insert and record messages, in place of the store's inserter."""
        stored = self._inserter.store(connection, messages, reservation, mode)
        self._inserted.update({row.id: row for row in stored})
        return stored

    def committed(self) -> list[StoredMessage]:
        """Return the committed rows in order."""
        if not self._inserted:
            return []
        if self.outbox_store.has_single_connection:
            self.check_unlocked()
        ids = self.outbox_store.table.c.id
        query = sa.select(ids).where(ids >= min(self._inserted)).order_by(ids)
        with self.transaction(read_only(self.outbox_store.engine)) as connection:
            found = connection.scalars(query).all()
        return [self._inserted[row_id] for row_id in found if row_id in self._inserted]

    def pending(self) -> list[StoredMessage]:
        """Return the committed rows that are not delivered yet."""
        return [row for row in self.committed() if row.message.message_id not in self._sent]

    def mark_sent(self, row: StoredMessage) -> None:
        """Record that a row was delivered."""
        self._sent.add(row.message.message_id)
        table = self.outbox_store.table
        sent = {"status": OutboxStatus.SENT.value, "sent_at": dt.datetime.now(dt.UTC)}
        with self.transaction(self.outbox_store.engine) as connection:
            connection.execute(sa.update(table).where(table.c.id == row.id).values(sent))

    def check_unlocked(self) -> None:
        """Raise ``RuntimeError`` instead of waiting for a SQLite lock that the test holds."""
        if self._is_locked():
            raise RuntimeError(
                "a session or connection has an open transaction, and SQLite cannot begin another: "
                "commit or close it first. If it is the test's outer transaction, pass it as "
                "outbox_tester(app, connection=...)"
            )

    @contextlib.contextmanager
    def transaction(self, engine: sa.Engine) -> Iterator[sa.Connection]:
        """Use the test's transaction if it has one, and otherwise a new one."""
        self._used_pool = engine.pool
        if self.connection is None:
            with engine.begin() as connection:
                yield connection
        else:
            yield self.connection

    def clean_up(self, statements: Sequence[sa.Delete]) -> None:
        """Delete rows after the test, unless its rollback does."""
        if self.connection or self._is_locked():
            return

        def delete(engine: sa.Engine) -> None:
            with engine.begin() as connection:
                for statement in statements:
                    connection.execute(statement)

        try:
            self._run_after_test(delete)
        except (sa.exc.DBAPIError, OutboxStoreError) as error:
            _logger.debug("no rows to delete, if the table was dropped: %s", error)

    def _note_begin(self, connection: sa.Connection) -> None:
        if self.outbox_store.has_single_connection or not reads_only(connection):
            self._begun.add(connection)

    def _is_locked(self) -> bool:
        if self.connection is not None or self.outbox_store.engine.dialect.name != "sqlite":
            return False
        return any(map(has_begun_in_sqlite, self._begun))

    def _delete_pending(self) -> None:
        """Keep undelivered rows from a later test that runs a real relay."""
        store = self.outbox_store
        ids = [row.message.message_id for row in self._inserted.values()]
        ids = [message_id for message_id in ids if message_id not in self._sent]
        if ids and not store.has_single_connection:
            self.clean_up([sa.delete(store.table).where(store.table.c.message_id.in_(ids))])

    def _run_after_test(self, work: Callable[[sa.Engine], None]) -> None:
        engine = self.outbox_store.engine
        if not self.outbox_store.has_single_connection:
            # The application's pool may be disposed of, or belong to a closed event loop.
            pool = StorePool(engine)
            pool.is_separate = True
            with contextlib.closing(pool):
                pool.run(work)
        elif engine.pool is not self._used_pool:
            return  # disposing of the engine has dropped the in-memory database
        elif not engine.dialect.is_async:
            work(engine)
        elif engine.dialect.name == "sqlite" and running_loop() is None:  # it works on any loop
            with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
                runner.run(greenlet_spawn(work, engine))


def has_begun_in_sqlite(connection: sa.Connection) -> bool:
    """Return whether SQLite has a transaction open. On an unprepared engine, a read opens none."""
    if connection.dialect.name != "sqlite" or not connection.in_transaction():
        return False
    if not transactions_of(connection.dialect).locks_at_first_write(connection.dialect):
        return True
    driver = None if connection.invalidated else connection.connection.driver_connection
    return driver is not None and bool(driver.in_transaction)


@attrs.frozen
class Transactions:
    """Implements ``ITransactions`` on the test's connection. An error names a missing ``table``."""

    rows: RecordedRows
    table: sa.Table
    shortcuts: Shortcuts = NO_SHORTCUTS  # they would read the database's clock
    locks_database: bool = False  # reads and writes use the same transaction

    def write[T](self, work: Callable[[sa.Connection], T]) -> T:
        engine = self.rows.outbox_store.engine
        with translated(table=self.table), self.rows.transaction(engine) as connection:
            return work(connection)

    read = write
    single = write
