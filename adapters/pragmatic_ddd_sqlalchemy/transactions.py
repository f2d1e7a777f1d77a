"""Transactions on an engine: per-thread ones for the application, short ones for the store."""

import logging
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import TypeVar

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from pragmatic_ddd.application.deferral import DeferredError, is_deferrable
from pragmatic_ddd.domain.callables import synchronous_result
from pragmatic_ddd.errors import ConfigurationError, OutboxSchemaError, UnitOfWorkError
from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import IOutboxDialect, server_problem
from pragmatic_ddd_sqlalchemy.connections import mysql_sessions
from pragmatic_ddd_sqlalchemy.connections.engine import (
    READ_ONLY,
    check_engine,
    displayed_url,
    has_single_connection,
    is_autocommit,
    reads_only,
)
from pragmatic_ddd_sqlalchemy.connections.failover import enable_failover
from pragmatic_ddd_sqlalchemy.connections.isolation import enable_safe_reset, set_isolation_level
from pragmatic_ddd_sqlalchemy.connections.limits import check_character_set, limits_of
from pragmatic_ddd_sqlalchemy.connections.local_settings import relies_on_transactions
from pragmatic_ddd_sqlalchemy.connections.mysql_sessions import MySqlSession
from pragmatic_ddd_sqlalchemy.connections.redirects import effective_engine
from pragmatic_ddd_sqlalchemy.connections.rollbacks import watch_errors
from pragmatic_ddd_sqlalchemy.connections.sqlite_maintenance import (
    WriteAttemptedError,
    lock_if_free,
    stopping_at_first_write,
)
from pragmatic_ddd_sqlalchemy.connections.store_pool import StorePool
from pragmatic_ddd_sqlalchemy.connections.timeouts import InterruptibleConnections
from pragmatic_ddd_sqlalchemy.connections.unprepared_sqlite import take_write_lock
from pragmatic_ddd_sqlalchemy.errors import (
    is_commit_outcome_unknown,
    is_conflict,
    is_read_only,
    is_sqlite_locked,
    server_code,
    translated,
    unknown_outcome,
)
from pragmatic_ddd_sqlalchemy.event_loops import sleep

T = TypeVar("T")
_Begin = Callable[[sa.Connection], AbstractContextManager[object]]

_logger = logging.getLogger(__name__)

_MAX_ATTEMPTS = 8
_BASE_BACKOFF_SECONDS = 0.002
# These switch to autocommit on the client. pg8000 sends a statement as several requests, which a
# pooler could pass to different server sessions outside a transaction.
_AUTOCOMMIT_DRIVERS = ("psycopg", "psycopg2", "asyncpg")
# asyncpg may look up a type between preparing and executing a statement. Outside a transaction, a
# pooler can switch to another server session at that point.
_UNKNOWN_PREPARED_STATEMENT = "26000"


class _TransactionRequiredError(Exception):
    """The connection would run a statement with other settings without a transaction."""


class _UnverifiedSessionError(Exception):
    """The settings of a MySQL connection have not survived a checkout, or not yet."""


@attrs.define
class _OpenTransaction:
    connection: sa.Connection
    rollback_only: bool = False


@attrs.define(eq=False)
class SqlAlchemyTransactionOperations:
    """Runs work in a transaction on ``engine``, one per thread. Nested calls join it.

    The work must execute its statements on ``connection``.
    """

    engine: sa.Engine
    _thread: threading.local = attrs.field(factory=threading.local, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        check_engine(self.engine)
        watch_errors(self.engine.dialect)

    @property
    def connection(self) -> sa.Connection:
        """The connection of this thread's open transaction.

        Raises:
            UnitOfWorkError: This thread has no open transaction.
        """
        current = self._current()
        if current is None:
            raise UnitOfWorkError(
                "this thread has no transaction open: use the connection inside execute()"
            )
        return current.connection

    @property
    def is_active(self) -> bool:
        """Whether this thread has a transaction open."""
        return self._current() is not None

    def execute(self, work: Callable[[], T]) -> T:
        current = self._current()
        return self._begin(work) if current is None else self._join(current, work)

    @contextmanager
    def _joining(self, other: object) -> Iterator[None]:
        """Use the open transaction of other operations in a block, if it is on the same engine."""
        connection = getattr(other, "connection", None)
        own = self._current()
        if isinstance(connection, sa.Connection) and self._has_same_tables(connection):
            self._thread.current = _OpenTransaction(connection)
        try:
            yield
        finally:
            self._thread.current = own

    def _has_same_tables(self, connection: sa.Connection) -> bool:
        """The copies that ``Engine.execution_options`` makes share the pool."""
        engine = effective_engine(self.engine)
        own_schemas = engine.get_execution_options().get("schema_translate_map")
        schemas = connection.get_execution_options().get("schema_translate_map")
        return connection.engine.pool is engine.pool and schemas == own_schemas

    def _join(self, current: _OpenTransaction, work: Callable[[], T]) -> T:
        try:
            return synchronous_result("work", work())
        except BaseException:
            current.rollback_only = True
            raise

    def _begin(self, work: Callable[[], T]) -> T:
        with translated():
            connection = effective_engine(self.engine).connect()
        try:
            return self._run(_OpenTransaction(connection), work)
        finally:
            connection.close()

    def _run(self, opened: _OpenTransaction, work: Callable[[], T]) -> T:
        connection = opened.connection
        with translated(connection):
            transaction = connection.begin()
        if is_autocommit(connection):
            raise UnitOfWorkError(
                "the engine's driver is in AUTOCOMMIT, so the work would not be atomic"
            )
        self._thread.current = opened
        try:
            result = synchronous_result("work", work())
        except BaseException:
            _roll_back(connection, transaction)
            raise
        finally:
            self._thread.current = None
        if opened.rollback_only:
            _roll_back(connection, transaction)
            raise UnitOfWorkError(
                "the transaction was rolled back because a nested execute() call failed"
            )
        try:
            transaction.commit()
        except BaseException as error:
            # After a failed commit, close() alone would pool the connection without a rollback.
            if connection.get_transaction() is transaction:
                _roll_back(connection, transaction)
            if is_commit_outcome_unknown(error):
                raise unknown_outcome(error) from error
            with translated(connection):
                raise
        return result

    def _current(self) -> _OpenTransaction | None:
        current: _OpenTransaction | None = getattr(self._thread, "current", None)
        return current


class NoSharedTransactions(SqlAlchemyTransactionOperations):
    """The transactions of a store on an async engine, whose connections belong to no thread."""

    def __attrs_post_init__(self) -> None: ...

    def execute(self, work: Callable[[], T]) -> T:
        raise UnitOfWorkError(
            "store.transactions needs a sync engine: with an async engine, use an AsyncSession"
        )


@attrs.frozen
class StoreTransactions:
    """Runs each store operation in a separate short transaction on a pooled connection.

    The transactions use READ COMMITTED without changing the engine's isolation level. A write is
    retried a few times after a conflict, and on another connection if the server has become
    read-only. ``begin_write`` begins each write transaction.
    """

    engine: sa.Engine
    dialect: IOutboxDialect
    table: sa.Table
    pool: StorePool = attrs.field(
        default=attrs.Factory(lambda self: StorePool(self.engine), takes_self=True)
    )
    begin_write: _Begin = sa.Connection.begin
    _connections: InterruptibleConnections = attrs.field(
        default=attrs.Factory(lambda self: InterruptibleConnections(self.engine), takes_self=True),
        init=False,
    )
    _requires_transactions: threading.Event = attrs.field(factory=threading.Event, init=False)
    _has_checked_listeners: threading.Event = attrs.field(factory=threading.Event, init=False)
    _can_keep_settings: bool = attrs.field(init=False)

    @_can_keep_settings.default
    def _has_lasting_mysql_connections(self) -> bool:
        """They must outlive a call, and never reach the application."""
        return (
            self.engine.dialect.driver in mysql_sessions.DRIVERS
            and self.pool.is_separate
            and isinstance(self.engine.pool, sa.QueuePool)
        )

    def __attrs_post_init__(self) -> None:
        enable_failover(self.engine)
        enable_safe_reset(self.engine)
        if self._can_keep_settings:
            mysql_sessions.skip_empty_endings(self.engine.dialect)

    def write(self, work: Callable[[sa.Connection], T]) -> T:
        """Run ``work``, commit, and return its result.

        Raises:
            OutboxStoreError: The last attempt failed. Nothing was changed, unless the connection
                was lost during the commit.
            DeferredError: The work is deferrable, and the SQLite file is in use.
        """
        with translated(table=self.table):
            if is_deferrable() and self._shares_file_lock:
                return self._write_or_defer(work)
            for attempt in range(1, _MAX_ATTEMPTS):
                try:
                    return self._once(work, is_write=True)
                except DBAPIError as error:
                    if not is_conflict(error) and not is_read_only(error):
                        raise
                back_off(attempt)
            return self._once(work, is_write=True)

    @property
    def can_autocommit(self) -> bool:
        """Whether a statement behaves the same without BEGIN and COMMIT, as far as is known."""
        return (
            (self.engine.dialect.driver in _AUTOCOMMIT_DRIVERS or self._can_keep_settings)
            and not self.engine.get_execution_options().get("postgresql_readonly")
            and not self._requires_transactions.is_set()
        )

    def single(
        self,
        work: Callable[[sa.Connection], T],
        *,
        otherwise: Callable[[Callable[[sa.Connection], T]], T],
    ) -> T:
        """Run ``work`` that executes one statement, in one round trip if possible.

        The server then commits without waiting for the client, even if ``work`` raises afterwards.

        Args:
            work: Executes the statement.
            otherwise: Runs it in a transaction if it needs one, or has to be retried.
        """

        def autocommit(engine: sa.Engine) -> T:
            with self._connections.connect(engine) as connection:
                self._check_server(connection)
                session = self._prepare(connection)
                if session is None:
                    self._switch_to_autocommit(connection)
                elif not session.is_reliable:
                    raise _UnverifiedSessionError
                check_character_set(connection)
                result = work(connection)
                connection.commit()  # sends nothing, but listeners must not see a rollback
                return result

        if self.can_autocommit:
            with translated(table=self.table):
                try:
                    return self.pool.run(autocommit)
                except _UnverifiedSessionError:
                    pass  # only for this call
                except _TransactionRequiredError:
                    self._requires_transactions.set()
                except DBAPIError as error:
                    if server_code(error) == _UNKNOWN_PREPARED_STATEMENT:
                        self._requires_transactions.set()
                    elif not is_conflict(error) and not is_read_only(error):
                        raise
        return otherwise(work)

    def read(self, work: Callable[[sa.Connection], T]) -> T:
        """Run read-only ``work`` and return its result.

        Its statements may not share a snapshot.

        Raises:
            OutboxStoreError: The database failed.
        """
        with translated(table=self.table):
            return self._once(work, is_write=False)

    @property
    def _shares_file_lock(self) -> bool:
        return not (self.dialect.has_concurrent_writers or has_single_connection(self.engine))

    def _write_or_defer(self, work: Callable[[sa.Connection], T]) -> T:
        """Run maintenance on SQLite; see ``connections.sqlite_maintenance``."""

        def unlocked(connection: sa.Connection) -> T:
            with stopping_at_first_write(connection):
                return work(connection)

        def locked(connection: sa.Connection) -> T:
            lock_if_free(connection)
            return work(connection)

        try:
            with suppress(WriteAttemptedError):
                return self._once(unlocked, is_write=False)
            return self._once(locked, is_write=False)  # a write would begin by waiting for the lock
        except DBAPIError as error:
            if not is_sqlite_locked(error):
                raise
            raise DeferredError(
                "other transactions keep the SQLite database locked: end them sooner, or let "
                "readers work concurrently with writers by using WAL mode"
            ) from error

    def _once(self, work: Callable[[sa.Connection], T], *, is_write: bool) -> T:
        def transaction(engine: sa.Engine) -> T:
            with self._connections.connect(engine) as connection:
                self._check_server(connection)
                session = self._prepare(connection)
                if not is_write:
                    connection.execution_options(**READ_ONLY)
                if self.dialect.isolation_level is not None:
                    set_isolation_level(connection, self.dialect.isolation_level)
                with self.begin_write(connection) if is_write else connection.begin():
                    check_character_set(connection)
                    if not reads_only(connection):
                        take_write_lock(connection, self.table)
                    self._open(connection, session, is_write=is_write)
                    return work(connection)

        return self.pool.run(transaction)

    def _prepare(self, connection: sa.Connection) -> MySqlSession | None:
        """Check a connection that was just checked out, and return its lasting settings, if any."""
        session = mysql_sessions.session_of(connection) if self._can_keep_settings else None
        if session is not None:
            mysql_sessions.verify(connection, session)
        else:
            self._check_not_autocommit(connection)
            if not self._can_keep_settings or self._requires_transactions.is_set():
                return None
            session = mysql_sessions.set_up(connection)
        session.note_call()
        if session.is_reliable is False and not self._requires_transactions.is_set():
            self._requires_transactions.set()
            _logger.info(
                "a listener, an execution option or a proxy changes the session settings of %s, "
                "so the store repeats them in each transaction",
                displayed_url(self.engine),
            )
        return session

    def _open(
        self, connection: sa.Connection, session: MySqlSession | None, *, is_write: bool
    ) -> None:
        """Send the first statements of a transaction.

        A read needs one too: in autocommit, a proxy such as MaxScale would send it to a replica.
        """
        if session is not None:
            session.has_begun = True
        if is_write and (session is None or not session.is_reliable):
            for statement in self.dialect.opening:
                statement.execute(connection)
        elif session is not None:
            connection.exec_driver_sql("START TRANSACTION")

    def _switch_to_autocommit(self, connection: sa.Connection) -> None:
        """Do so on PostgreSQL, until the connection returns to its pool."""
        if connection.dialect.driver not in _AUTOCOMMIT_DRIVERS:
            raise _TransactionRequiredError
        if self._has_checked_listeners.is_set():
            set_isolation_level(connection, "AUTOCOMMIT")
        elif relies_on_transactions(connection, self.table):
            raise _TransactionRequiredError
        else:
            self._has_checked_listeners.set()
        if limits_of(connection).autocommit_isolation != self.dialect.isolation_level:
            raise _TransactionRequiredError

    def _check_server(self, connection: sa.Connection) -> None:
        if problem := server_problem(self.dialect, connection):
            raise OutboxSchemaError([problem])

    def _check_not_autocommit(self, connection: sa.Connection) -> None:
        if is_autocommit(connection):
            problem = f"the driver of {displayed_url(self.engine)} is in AUTOCOMMIT"
            raise ConfigurationError([f"{problem}, so claims would hold no locks: turn it off"])


def back_off(attempt: int) -> None:
    """Sleep before a retry, with exponential backoff and jitter."""
    sleep(random.uniform(0, _BASE_BACKOFF_SECONDS * 2**attempt))  # noqa: S311  # jitter


def _roll_back(connection: sa.Connection, transaction: sa.RootTransaction) -> None:
    try:
        transaction.rollback()
    except SQLAlchemyError:
        # The connection is lost, so the server rolls back. Keep it out of the pool.
        connection.invalidate()
