"""The transaction in which an event is marked as handled and its handler runs.

The *mark* is the completion of a delivery or, for a hand-wired subscriber, a row in an inbox.
An inbox begins and ends it like this::

    begin ──▶ mark ──▶ duplicate or gap ──▶ roll back; on PostgreSQL, commit a duplicate
               │  └──▶ conflict ──▶ retry in a new transaction
               └──▶ handler ──▶ transaction still open and intact ──▶ commit

A commit by the handler is rejected, because it would mark the event before the work is done. So is
a statement that commits, and a write to another engine of the session (``binds=``), because the
second COMMIT could fail after the first has succeeded. Reading from another engine is allowed.
``commit_savepoints`` lets a handler call code that commits.

A lazy mark may follow the handler's side effects. If it finds that the server has closed the pooled
connection, or has none to spare, it is repeated on a new one, because a new attempt would repeat
those effects. If it cannot connect at all, or only read, the next calls reserve a writable
connection before their handler runs, until the outage has ended. A transaction still begins at the
first use, as a handler may rely on that: it can prepare an ``after_begin`` listener, or outlast the
server's timeout for idle transactions.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from typing import Self

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError, SQLAlchemyError, UnboundExecutionError
from sqlalchemy.orm import Session

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.durable.calls import HandlerCall, current_call
from pragmatic_ddd.application.inputs.arguments import is_callable, safe_repr
from pragmatic_ddd.domain.callables import synchronous_result
from pragmatic_ddd.errors import ConfigurationError, OutboxStoreError, UnitOfWorkError
from pragmatic_ddd.ports.inbox import Handling
from pragmatic_ddd_sqlalchemy.backends.interfaces.transactions import IRunningStatements
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.connections.engine import displayed_url, is_autocommit, is_safe
from pragmatic_ddd_sqlalchemy.connections.pools import capacity_of, replace_connections
from pragmatic_ddd_sqlalchemy.connections.rollbacks import (
    check_not_aborted,
    check_not_rolled_back,
    is_abort_check_speculative,
    watch_errors,
)
from pragmatic_ddd_sqlalchemy.connections.shortages import shortage_of
from pragmatic_ddd_sqlalchemy.connections.timeouts import InterruptibleConnections, opened_at
from pragmatic_ddd_sqlalchemy.errors import (
    commit_translated,
    conflicts_translated,
    is_conflict,
    is_read_only,
    is_too_many_connections,
    translated,
)
from pragmatic_ddd_sqlalchemy.handler_transaction.abandonment import (
    HeldConnection,
    detached_on_abandon,
)
from pragmatic_ddd_sqlalchemy.handler_transaction.commit_savepoints import (
    ALLOW_COMMIT,
    ALLOW_COMMIT_ADVICE,
    commits_as_savepoints,
    refuse_commit,
)
from pragmatic_ddd_sqlalchemy.handler_transaction.connection_checks import add_checks, remove_checks
from pragmatic_ddd_sqlalchemy.handler_transaction.first_use import on_first_use
from pragmatic_ddd_sqlalchemy.handler_transaction.outages import (
    FailedConnects,
    OutageClassifier,
    unavailable,
)
from pragmatic_ddd_sqlalchemy.handler_transaction.schema_maps import accepting_schema_map
from pragmatic_ddd_sqlalchemy.handler_transaction.transaction_watch import Step, TransactionWatch
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import (
    ConnectionEvent,
    add_listener,
    remove_listener,
)
from pragmatic_ddd_sqlalchemy.primitives.event_loops import sleep
from pragmatic_ddd_sqlalchemy.primitives.sql_text import is_writing
from pragmatic_ddd_sqlalchemy.transactions import back_off
from pragmatic_ddd_sqlalchemy.unit_of_work import SqlAlchemyUnitOfWork

_logger = get_logger(__name__)
_misuse = MisuseLog(__name__)


# A key in ``Session.info``. The pytest plugin sets it on sessions whose commit is a savepoint.
IN_TEST_TRANSACTION = "pragmatic_ddd.in_test_transaction"
# Another key: a function that returns a context manager, which is held with the connection.
CONNECTION_SLOT = "pragmatic_ddd.connection_slot"
_GUARD = "pragmatic_ddd.inbox_guard"

_MAX_ATTEMPTS = 8
_MAX_LOST_SAVEPOINTS = 100
_MAX_CONNECTION_WAIT_SECONDS = 30.0  # SQLAlchemy's default for a full pool
_CONNECTION_RETRY_SECONDS = 0.25
_CANNOT_JOIN = (
    "the inbox cannot join a transaction, because it must commit before it reports an event as "
    "handled"
)


@attrs.frozen(eq=False)
class HandlerTransactions[WorkT: Session | SqlAlchemyUnitOfWork]:
    """Runs each handler in a new transaction.

    Attributes:
        begin: A sessionmaker or a ``SqlAlchemyUnitsOfWork``.
        table: The inbox table. It selects the bind if the session has several.
        is_lazy: Connect and mark when the handler first uses its session, or has returned. The
            mark must then raise instead of returning a reason.

    Raises:
        TypeError: At the first event, if ``begin`` returns neither a session nor a unit of work.
    """

    begin: Callable[[], WorkT] = attrs.field(validator=is_callable())
    table: sa.Table
    is_lazy: bool = False
    _write: sa.Update = attrs.field(init=False, repr=False)
    _outages: OutageClassifier = attrs.field(factory=OutageClassifier, init=False, repr=False)
    _failed_connects: FailedConnects = attrs.field(factory=FailedConnects, init=False, repr=False)
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)
    _connections: dict[sa.Dialect, InterruptibleConnections] = attrs.field(
        factory=dict, init=False, repr=False
    )

    def __attrs_post_init__(self) -> None:
        listen_for_transactions()

    @begin.validator
    def _reject_async_sessions(self, _: object, begin: object) -> None:
        factory = getattr(begin, "session_factory", begin)
        if hasattr(getattr(factory, "class_", factory), "sync_session_class"):
            raise TypeError(
                "begin must create sync sessions, got a factory of async sessions: for an "
                "AsyncSession, use a subscriber of Application.service, which needs no inbox"
            )

    @_write.default
    def _write_to_the_inbox(self) -> sa.Update:
        return sa.update(self.table)  # SQLAlchemy's get_bind recipe sends an Insert to a replica

    def run[ReasonT](
        self,
        mark: Callable[[sa.Connection], ReasonT | None],
        handler: Callable[[WorkT], object],
        key: tuple[str, ...] = (),
    ) -> ReasonT | None:
        """Mark the event, call the handler and commit, all in one transaction.

        Args:
            mark: Marks the event, or returns a reason to skip the handler. After a conflict it is
                retried in a new transaction. Before it returns ``Handling.REPEATED``, it must write
                to PostgreSQL's WAL; see ``connections.replication``.
            handler: Called at most once, unless ``is_lazy`` is set.
            key: Identifies the event across its deliveries.

        Returns:
            ``None`` if the handler's changes are committed. Otherwise the reason from ``mark``.

        Raises:
            ConcurrencyError: A concurrent transaction changed the same data.
            InboxUnavailableError: The database failed, and would fail for any other event.
            OutboxStoreError: The database failed, possibly because of this event.
            UnitOfWorkError: The handler ended the transaction or wrote outside it, or the session
                cannot provide an atomic transaction.
            Exception: Any error from the handler.
        """
        attempt = 1
        while True:
            watch = TransactionWatch(self._connections)
            try:
                with watch:
                    return self._mark_handle_and_commit(watch, mark, handler, key)
            except Exception as error:
                cause = error.__cause__ or error
                if watch.step is Step.MARK and is_conflict(cause) and attempt < _MAX_ATTEMPTS:
                    back_off(attempt)
                    attempt += 1
                elif self._outages.is_outage(error, watch, key):
                    if self.is_lazy and (watch.step is Step.CONNECT or is_read_only(cause)):
                        self._failed_connects.note_failure(
                            key, has_called_handler=watch.has_called_handler
                        )
                    raise unavailable(error).with_traceback(error.__traceback__) from cause
                else:
                    raise

    def _mark_handle_and_commit[ReasonT](
        self,
        watch: TransactionWatch,
        mark: Callable[[sa.Connection], ReasonT | None],
        handler: Callable[[WorkT], object],
        key: tuple[str, ...],
    ) -> ReasonT | None:
        work = self.begin()
        session = _session_of(work)
        if session.in_transaction():  # do not close a transaction that the caller owns
            raise UnitOfWorkError(f"the session is already in a transaction: {_CANNOT_JOIN}")
        with contextlib.ExitStack() as slots, work, _Guard(session, watch) as guard:
            slots.callback(_finish_closing, session)

            reserved: contextlib.ExitStack | None = None

            def connect() -> ReasonT | None:
                with guard.timeout_paused():
                    _take_slot(guard, slots)
                    if reserved is not None:
                        watch.start(Step.CONNECT)
                        reserved.close()  # the session takes the connection from the pool
                    skip_reason = self._mark_on_live_connection(bind, mark, guard)
                rules = transactions_of(bind.dialect)
                if report := rules.reporting_long_lock(bind.dialect, key, self._misuse):
                    slots.enter_context(report)
                return skip_reason

            def call_handler() -> None:
                with commits_as_savepoints(session), accepting_schema_map(session):
                    synchronous_result("handler", handler(work))

            try:
                bind = self._bind(session)
                watch.connect(bind.engine)
                if self.is_lazy:
                    needs_reserve = self._failed_connects.must_connect_first(key)
                    if needs_reserve and isinstance(bind, sa.Engine):
                        reserved = self._reserve_connection(bind, key, guard, slots)
                    watch.start(Step.HANDLER)
                    watch.has_called_handler = True
                    on_first_use(session, connect, call_handler, is_async=bind.dialect.is_async)
                elif (skip_reason := connect()) is not None:
                    return skip_reason
                else:
                    call_handler()
                self._commit(work, guard)
                return None
            finally:
                watch.start_rollback()

    def _reserve_connection(
        self, engine: sa.Engine, key: tuple[str, ...], guard: _Guard, slots: contextlib.ExitStack
    ) -> contextlib.ExitStack | None:
        """Hold an idle connection until the result or ``slots`` is closed.

        If the connection shows that the outage has ended, hold nothing and return ``None``.
        """
        new_slot = guard.session.info.get(CONNECTION_SLOT)
        held = slots.enter_context(contextlib.ExitStack())
        with guard.timeout_paused():
            _take_slot(guard, held)
            guard.watch.start(Step.CONNECT)
            reserved = held.enter_context(contextlib.ExitStack())
            with translated(), _wrapping_driver_errors(engine):
                connection = reserved.enter_context(engine.connect())
            with translated(connection):
                _check_writable(connection, self.table)
            self._failed_connects.note_writable(opened_at(connection))
            if not self._failed_connects.must_connect_first(key):
                held.close()  # otherwise, a long call would keep the others from starting
                guard.session.info[CONNECTION_SLOT] = new_slot
                return None
            reserved.enter_context(detached_on_abandon(connection, guard.call))
        pool = engine.pool
        if isinstance(pool, sa.QueuePool) and pool.checkedout() == capacity_of(engine):
            reserved.close()  # the handler may need the last one for a session of its own
        return reserved

    def _bind(self, session: Session) -> sa.Engine | sa.Connection:
        if session.twophase:
            raise UnitOfWorkError(
                "the inbox does not support two-phase commits, because a prepared event is "
                "neither handled nor available to another consumer: use a session without "
                "twophase=True"
            )
        try:
            bind = session.get_bind(clause=self._write)
        except UnboundExecutionError as error:
            raise UnitOfWorkError(
                f"the session has no bind for the inbox: bind {self.table.fullname} to the engine "
                "that the handlers write to"
            ) from error
        is_joined = isinstance(bind, sa.Connection) and bind.in_transaction()
        if is_joined and not session.info.get(IN_TEST_TRANSACTION):
            raise UnitOfWorkError(
                f"the session's connection is already in a transaction: {_CANNOT_JOIN}"
            )
        return bind

    def _mark_on_live_connection[ReasonT](
        self,
        bind: sa.Engine | sa.Connection,
        mark: Callable[[sa.Connection], ReasonT | None],
        guard: _Guard,
    ) -> ReasonT | None:
        has_reconnected = False
        wait_until = time.monotonic() + _MAX_CONNECTION_WAIT_SECONDS
        while True:
            try:
                return self._mark(bind, mark, guard)
            except OutboxStoreError as error:
                if not (self.is_lazy and isinstance(bind, sa.Engine)):
                    raise
                if is_too_many_connections(error.__cause__) and time.monotonic() < wait_until:
                    if guard.call is not None:
                        guard.call.on_connection_refused()
                    self._wait_for_connection(bind, error)
                    guard.check_call()
                elif _is_disconnect(error) and not has_reconnected and guard.drop_connection():
                    has_reconnected = True  # a disconnect replaces all connections of the pool
                    _logger.info("reconnecting, because a pooled connection was closed: %s", error)
                else:
                    raise

    def _wait_for_connection(self, engine: sa.Engine, refusal: OutboxStoreError) -> None:
        """Another handler may return one to the pool, or another process may close one."""
        shortage_of(engine).note_refusal()  # an engine with a ``creator`` has not done so
        self._misuse.once("connection-limit", "any", every=60).warn(
            "a handler is waiting, because the database has no free connection: raise its "
            "limit, or lower the engine's pool_size and max_overflow (%s)",
            refusal,
        )
        sleep(_CONNECTION_RETRY_SECONDS)

    def _mark[ReasonT](
        self,
        bind: sa.Engine | sa.Connection,
        mark: Callable[[sa.Connection], ReasonT | None],
        guard: _Guard,
    ) -> ReasonT | None:
        session, watch = guard.session, guard.watch
        watch.start(Step.CONNECT)
        with translated(), _wrapping_driver_errors(bind.engine):
            if session.in_nested_transaction() and (root := session.get_transaction()):
                # Mark before the SAVEPOINT of ``commits_as_savepoints``, which may be rolled back.
                connection = root.connection(None, clause=self._write)
            else:
                connection = session.connection(bind_arguments={"bind": bind})
        watch_errors(connection.dialect)
        with translated(), _wrapping_driver_errors(bind.engine, connection):
            commits_each_statement = is_autocommit(connection)
        if commits_each_statement:
            raise UnitOfWorkError(
                "the session's connection is in AUTOCOMMIT, so the inbox row and the handler's "
                "changes would not be stored atomically"
            )
        if not is_safe(connection.engine):
            problem = f"{connection.engine.url!r} would begin transactions too late"
            raise ConfigurationError([f"{problem}: call make_sqlite_safe(engine) first"])
        rules = transactions_of(connection.dialect)
        with translated(connection, self.table):
            watch.connected(connection)
            rules.take_write_lock(connection, self.table)
            skip_reason = mark(connection)
            if skip_reason is Handling.REPEATED and rules.shows_unreplicated_commits:
                session.commit()  # waits until a synchronous standby has the first delivery
        if skip_reason is None:
            watch.start(Step.HANDLER)
            guard.protect(connection)
        return skip_reason

    def _commit(self, work: WorkT, guard: _Guard) -> None:
        guard.check_call()
        session, watch, connection = guard.session, guard.watch, guard.intact_connection()
        watch.start(Step.COMMIT)  # with some drivers, these checks query the server
        with translated(connection):
            check_not_rolled_back(connection)
            if is_abort_check_speculative(connection) and _has_changes(session):
                guard.defer_abort_check(connection)
            else:
                check_not_aborted(connection)  # no flush is expected to reveal it
        watch.start(Step.HANDLER)  # the flush is part of the handler's work
        guard.is_open = True
        if isinstance(work, SqlAlchemyUnitOfWork) and not _has_ended_in_savepoint(work):
            work.commit()
        else:
            with commit_translated(connection), conflicts_translated():
                session.commit()


def _take_slot(guard: _Guard, slots: contextlib.ExitStack) -> None:
    if (new_slot := guard.session.info.pop(CONNECTION_SLOT, None)) is not None:
        guard.watch.start(Step.HANDLER)  # waiting for other handlers has no time limit
        slots.enter_context(new_slot())


def _check_writable(connection: sa.Connection, table: sa.Table) -> None:
    """Raise if the connection is read-only, as it can be after a failover, or is lost."""
    if not transactions_of(connection.dialect).has_concurrent_writers:
        return  # it would wait for the lock on the whole database
    column = table.c.status
    try:
        connection.execute(sa.update(table).values({column: column}).where(sa.false()))
    except DBAPIError as error:
        # Other errors prove nothing, because an ``after_begin`` listener may select the schema.
        if is_read_only(error) or error.connection_invalidated:
            raise
    connection.rollback()


@contextlib.contextmanager
def _wrapping_driver_errors(
    engine: sa.Engine, connection: sa.Connection | None = None
) -> Iterator[None]:
    """Do what SQLAlchemy does after a failed statement, for a call that bypasses its cursors.

    MySQL's drivers query the server to set an isolation level, and one of them to read autocommit.
    """
    try:
        yield
    except engine.dialect.loaded_dbapi.Error as error:
        # Nothing else fails that read, and SQLAlchemy does not know the driver's message for it.
        is_lost = connection is not None or engine.dialect.is_disconnect(error, None, None)
        if is_lost:
            replace_connections(engine)
            if connection is not None:
                connection.invalidate(error)
        raise DBAPIError(None, None, error, connection_invalidated=is_lost) from error


def _is_disconnect(error: OutboxStoreError) -> bool:
    cause = error.__cause__
    return isinstance(cause, DBAPIError) and cause.connection_invalidated


def _finish_closing(session: Session) -> None:
    """Release the connection if ``close()`` has failed at a savepoint that no longer exists."""
    # A statement that commits destroys all savepoints, and each call gets past one more of them.
    for _ in range(_MAX_LOST_SAVEPOINTS):
        if not session.in_transaction():
            return
        with contextlib.suppress(SQLAlchemyError):  # the first call's error is being raised
            session.close()


def _has_ended_in_savepoint(work: SqlAlchemyUnitOfWork) -> bool:
    return work.has_ended and ALLOW_COMMIT in work.session.info


def _has_changes(session: Session) -> bool:
    return bool(session.new or session.dirty or session.deleted)


def _session_of(work: object) -> Session:
    if isinstance(work, SqlAlchemyUnitOfWork):
        return work.session
    if isinstance(work, Session):
        return work
    raise TypeError(
        f"begin must return a Session or a SqlAlchemyUnitOfWork, got {safe_repr(work)}: "
        "pass a sessionmaker or a SqlAlchemyUnitsOfWork"
    )


@attrs.define(eq=False)
class _Guard:
    """Follows a session for one block only, since session and connection may be reused.

    After ``protect``, it rejects writes to other engines, and every commit until it is opened.
    """

    session: Session
    watch: TransactionWatch
    call: HandlerCall | None = attrs.Factory(current_call.get)
    is_open: bool = False
    _until_exit: contextlib.ExitStack = attrs.Factory(contextlib.ExitStack)
    _connection: sa.Connection | None = None
    _unmarked: sa.Connection | None = None
    _is_abort_check_deferred: bool = False
    _has_executed_since: bool = False
    _has_committed_unconnected: bool = False
    _begun: tuple[object, ...] = ()
    _others: list[sa.Connection] = attrs.field(factory=list)

    def __enter__(self) -> Self:
        self.session.info[_GUARD] = self
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if self._has_committed_unconnected and self.call and isinstance(error, UnitOfWorkError):
            # ``on_first_use`` refuses such a commit afterwards.
            self.call.transaction.note_refused_commit(error)
        self._until_exit.close()
        self.session.info.pop(_GUARD, None)
        connection, self._connection = self._connection, None
        if connection is not None:
            remove_checks(connection, self)
            if self._is_abort_check_deferred and not connection.closed:
                remove_listener(connection, "after_cursor_execute", self._note_statement)
        for other in self._others:
            remove_listener(other, "before_cursor_execute", _reject_write)

    def protect(self, connection: sa.Connection) -> None:
        """Guard the connection on which the event is marked."""
        add_checks(connection, self)
        self._connection = connection
        self._unmarked = None
        self._begun = self.session.get_transaction(), connection.get_transaction()
        if self.call is not None:
            held = HeldConnection(connection, self.watch, self.call)
            if held.statements is not None:
                self._track_statements(connection, held.statements)
            self._until_exit.enter_context(self.call.on_abandon(held.take_away))

    def drop_connection(self) -> bool:
        """Make the session connect again if the mark has lost its connection; return if it will."""
        connection = self._unmarked
        self._unmarked = None
        if connection is not None:  # otherwise, it was lost before the session began on it
            # The public way is a rollback, which would also discard the handler's pending objects.
            in_session = getattr(self.session.get_transaction(), "_connections", {})
            if connection not in in_session:
                return False
            del in_session[connection]
            del in_session[connection.engine]
            connection.close()
        self.watch.forget_connection()
        return True

    def _track_statements(self, connection: sa.Connection, statements: IRunningStatements) -> None:
        listeners: dict[ConnectionEvent, Callable[..., None]] = {
            "before_cursor_execute": statements.before_execute,
            "after_cursor_execute": statements.after_execute,
        }
        for name, listener in listeners.items():
            add_listener(connection, name, listener)
            self._until_exit.callback(remove_listener, connection, name, listener)
        self._until_exit.callback(statements.close_interrupted)

    def timeout_paused(self) -> contextlib.AbstractContextManager[object]:
        """Keep a busy pool or a database outage from using up the handler's timeout."""
        return self.call.paused() if self.call else contextlib.nullcontext()

    def check_call(self, *_: object) -> None:
        """Raise if a timeout or a skip has ended the handler's call."""
        if self.call is not None:
            self.call.check()

    def defer_abort_check(self, connection: sa.Connection) -> None:
        """Check for an aborted transaction at the commit, unless a statement succeeds before it."""
        add_listener(connection, "after_cursor_execute", self._note_statement)
        self._is_abort_check_deferred = True

    def intact_connection(self) -> sa.Connection:
        """Return that connection, or raise ``UnitOfWorkError`` if its transaction has ended."""
        if (connection := self._connection) is not None:
            root = connection.get_transaction()
            if root and root.is_active and (self.session.get_transaction(), root) == self._begun:
                return connection
        raise UnitOfWorkError(
            "the handler has ended the transaction in which the event is marked: it must not "
            f"commit, roll back or close its session. {ALLOW_COMMIT_ADVICE}"
        )

    def after_begin(self, begun: sa.Connection) -> None:
        """Note that the session has begun a transaction on a connection."""
        if self._connection is None:
            self._unmarked = begun
            self.watch.start(Step.AFTER_BEGIN)
            self._avoid_stale_reads(begun)
        elif begun.engine is not self._connection.engine and begun not in self._others:
            self._others.append(begun)
            add_listener(begun, "before_cursor_execute", _reject_write)
        elif begun is not self._connection and begun not in self._others:
            # The handler has rolled back, perhaps because its connection was taken away.
            if self.call is not None and self.call.interruption is not None:
                begun.invalidate()  # nothing would release its new locks
                self.check_call()
            add_listener(begun, "commit", self.check_commit)
            self._until_exit.callback(remove_listener, begun, "commit", self.check_commit)

    def _avoid_stale_reads(self, connection: sa.Connection) -> None:
        """Code that commits expects a new snapshot afterwards, which a savepoint does not give."""
        info = self.session.info
        is_needed = ALLOW_COMMIT in info and not info.get(IN_TEST_TRANSACTION)
        if is_needed and not transactions_of(connection.dialect).prefer_read_committed(connection):
            info[ALLOW_COMMIT].warn_of_old_snapshot()

    def after_commit(self) -> None:
        """Note that the session has committed its transaction or a savepoint."""
        if self.is_open:
            self.watch.start(Step.HANDLER)  # the application's listeners have no time limit either
        if self.call is None or self.session.in_nested_transaction():
            return
        if self.is_open:
            self.call.transaction.note_commit()  # in a test's transaction, no COMMIT is checked
        elif self.watch.step is Step.HANDLER:
            self._has_committed_unconnected = True

    def check_commit(self, connection: sa.Connection) -> None:
        """Reject the commit unless the guard is open.

        Raises:
            UnitOfWorkError: The guard is closed. The transaction has been rolled back.
            OutboxStoreError: The transaction was aborted, and has been rolled back.
        """
        try:
            self._check_commit(connection)
        except Exception:
            # SQLAlchemy assumes that a failed commit has ended the transaction.
            with contextlib.suppress(Exception):  # the connection may be lost
                connection.dialect.do_rollback(connection.connection)
            raise

    def _check_commit(self, connection: sa.Connection) -> None:
        if not self.is_open:
            raise refuse_commit(
                "the handler must not commit: its changes are committed when it returns"
            )
        self.watch.start(Step.COMMIT)  # the handler's changes have been flushed
        if self._is_abort_check_deferred and not self._has_executed_since:
            check_not_aborted(connection)
        if self.call is not None:
            self.call.begin_commit()

    def check_statement(self, connection: sa.Connection, statement: str) -> None:
        """Reject a statement that commits: a crash would leave the event only partly handled."""
        if not transactions_of(connection.dialect).commit_statements.match(statement):
            return
        error = UnitOfWorkError(
            "a SQL statement (COMMIT, or TRUNCATE or DDL on MySQL) would commit the handler's "
            "transaction early, so it was not run: use DELETE instead of TRUNCATE, or run the "
            "statement on a connection of its own before you use the handler's session"
        )
        if self.call is not None:
            self.call.transaction.note_refused_commit(error)
        raise error

    def _note_statement(self, *_: object) -> None:
        self._has_executed_since = True


@functools.cache
def listen_for_transactions() -> None:
    """Listen on the class, because a listener for each session takes a tenth of an event's time."""
    add_listener(Session, "after_begin", _after_begin, insert=True)
    add_listener(Session, "after_commit", _after_commit, insert=True)


def _after_begin(session: Session, _: object, connection: sa.Connection) -> None:
    if (guard := session.info.get(_GUARD)) is not None:
        guard.after_begin(connection)


def _after_commit(session: Session) -> None:
    if (guard := session.info.get(_GUARD)) is not None:
        guard.after_commit()


def _reject_write(
    connection: sa.Connection,
    _cursor: object,
    statement: str,
    _parameters: object,
    _context: object,
    _executemany: object,
) -> None:
    if is_writing(statement):
        raise UnitOfWorkError(
            f"the handler writes to {displayed_url(connection.engine)}, which is not committed "
            "atomically with the inbox: write only to the inbox's database"
        )
