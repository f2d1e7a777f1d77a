"""The transaction that a handler works in: begun, committed and rolled back for it.

    begin ──▶ mark ──▶ already there, or a gap ──▶ roll back
               │  └──▶ lost a race: from the beginning, a few times
               └──▶ handler ──▶ the same transaction is still open, and whole ──▶ commit
                        └── it commits ──▶ refused before anything is committed

A handler that committed in its midst would leave a mark for what it has yet to do.

What a session writes on another connection than the one that matters: a second fact.

    sessionmaker(engine, binds={Report: reports_engine})

    COMMIT on the one ──▶ COMMIT on the other: it may fail, and the first is there already

Reading elsewhere is fine.
"""

import contextlib
import re
from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError, InvalidRequestError, UnboundExecutionError
from sqlalchemy.orm import Session

from pragmatic_ddd.application.arguments import is_callable, safe_repr
from pragmatic_ddd.domain.callables import synchronous_result
from pragmatic_ddd.errors import ConfigurationError, UnitOfWorkError
from pragmatic_ddd_sqlalchemy.connections.engine import commits_each_statement, is_safe
from pragmatic_ddd_sqlalchemy.connections.rollbacks import (
    refuse_rolling_back,
    refuse_undone,
    watch_errors,
)
from pragmatic_ddd_sqlalchemy.errors import is_conflict, lost_races_told, translated
from pragmatic_ddd_sqlalchemy.transactions import pause
from pragmatic_ddd_sqlalchemy.unit_of_work import SqlAlchemyUnitOfWork

WorkT = TypeVar("WorkT", bound=Session | SqlAlchemyUnitOfWork)
AnswerT = TypeVar("AnswerT")


def add_listener(connection: sa.Connection, name: str, listener: Callable[..., None]) -> None:
    """Like ``event.listen``, also for a connection of an ``execution_options()`` engine."""
    try:
        sa.event.listen(connection, name, listener)
    except InvalidRequestError:
        with _flat_dispatch(connection, name):
            sa.event.listen(connection, name, listener)


def remove_listener(connection: sa.Connection, name: str, listener: Callable[..., None]) -> None:
    """Undo ``add_listener``."""
    try:
        sa.event.remove(connection, name, listener)
    except InvalidRequestError:
        with _flat_dispatch(connection, name):
            sa.event.remove(connection, name, listener)


@contextlib.contextmanager
def _flat_dispatch(connection: sa.Connection, name: str) -> Iterator[None]:
    """Work around SQLAlchemy 2.0.36, which rejects a target with two levels of parent dispatchers.

    The private names are used only on versions that have this bug.
    """
    dispatch: Any = connection.dispatch
    getattr(dispatch, name)  # binds the event to the real parent, so the engine's listeners run
    parent = dispatch.parent
    try:
        dispatch.parent = parent.local
        yield
    finally:
        dispatch.parent = parent


# As SQLAlchemy compiles it, or as somebody has written it by hand; also behind the comments of a
# tracer. What is passed over is never tried in another way: many comments would take for ever.
_WRITES = re.compile(
    r"(?>\s|/\*.*?\*/|--[^\n]*\n)*+"
    r"(?:(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE|CALL)\b"
    r"|COPY\b[^()]*(?:\([^()]*\))?\s*FROM\b"
    r"|WITH\b.*\b(?:INSERT\s+INTO|DELETE\s+FROM|MERGE\s+INTO|UPDATE\s.*\bSET)\b)",
    re.IGNORECASE | re.DOTALL,
)


@contextlib.contextmanager
def writes_elsewhere_refused(session: Session, connection: sa.Connection) -> Iterator[None]:
    """Have a session's writes raise an UnitOfWorkError where they go to another engine."""
    others: list[sa.Connection] = []

    def notice(_: object, __: object, begun: sa.Connection) -> None:
        if begun.engine is not connection.engine and begun not in others:
            others.append(begun)
            add_listener(begun, "before_cursor_execute", _refuse_write)

    sa.event.listen(session, "after_begin", notice)
    try:
        yield
    finally:
        sa.event.remove(session, "after_begin", notice)
        for one in others:
            remove_listener(one, "before_cursor_execute", _refuse_write)


def _refuse_write(
    connection: sa.Connection,
    _cursor: object,
    statement: str,
    _parameters: object,
    _context: object,
    _executemany: object,
) -> None:
    if _WRITES.match(statement):
        raise UnitOfWorkError(
            f"the handler writes to {connection.engine.url!r} as well, which is not committed "
            "together with the mark of its event: have it write where the inbox is"
        )


_TRIES = 8
_JOINS_NONE = (
    "an inbox joins none, because what it has marked must be committed when it says that an event "
    "was handled"
)


@attrs.define(eq=False)
class _CommitGuard:
    """Refuses the commits of a connection, by its session or not, until it is opened."""

    is_open: bool = False

    def check(self, connection: sa.Connection) -> None:
        """Refuse a commit.

        Raises:
            UnitOfWorkError: It is not open; the transaction is rolled back.
        """
        if self.is_open:
            return
        # SQLAlchemy takes a commit that fails for one that has ended the transaction.
        with contextlib.suppress(Exception):  # of a connection that is lost
            connection.dialect.do_rollback(connection.connection)
        raise UnitOfWorkError(
            "the inbox commits what a handler has written, together with its mark: the handler "
            "must not"
        )


@attrs.frozen(eq=False)
class HandlerTransactions(Generic[WorkT]):
    """Runs handlers in transactions of their own.

    Attributes:
        begin: Makes what a handler works in: a sessionmaker, or a ``SqlAlchemyUnitsOfWork``.
        table: The inbox's; a session with several binds works where that is bound.

    Raises:
        TypeError: It makes neither; shown at the first event.
    """

    begin: Callable[[], WorkT] = attrs.field(validator=is_callable())
    table: sa.Table
    _write: sa.Update = attrs.field(init=False, repr=False)

    @_write.default
    def _write_to_the_inbox(self) -> sa.Update:
        return sa.update(self.table)  # SQLAlchemy's get_bind recipe sends an Insert to a replica

    def run(
        self,
        mark: Callable[[sa.Connection], AnswerT | None],
        handler: Callable[[WorkT], object],
    ) -> AnswerT | None:
        """Mark, call the handler, and commit, all in one transaction.

        Args:
            mark: Writes the mark; or returns why the handler is not to be called. Repeated, in a
                new transaction, where somebody else was faster.
            handler: Called at most once.

        Returns:
            What ``mark`` has returned: nothing was written then; ``None``: all is committed.

        Raises:
            ConcurrencyError: Somebody else was faster.
            OutboxStoreError: The database failed.
            UnitOfWorkError: The handler has ended the transaction, or written in another one, or
                it would not be one.
            Exception: Whatever the handler raises.
        """
        for tries in range(1, _TRIES):
            try:
                return self._once(mark, handler)
            except _LostRaceError:
                pause(tries)
        try:
            return self._once(mark, handler)
        except _LostRaceError as lost:
            with translated(), lost_races_told():
                raise lost.error from None

    def _once(
        self,
        mark: Callable[[sa.Connection], AnswerT | None],
        handler: Callable[[WorkT], object],
    ) -> AnswerT | None:
        work = self.begin()
        session = _session_of(work)
        if session.in_transaction():  # it is somebody else's, and is left to them
            raise UnitOfWorkError(f"the session is in a transaction already: {_JOINS_NONE}")
        with work:
            connection = self._connection(session)
            answer = self._marked(connection, mark)
            if answer is None:
                self._handle(work, session, connection, handler)
            return answer

    def _connection(self, session: Session) -> sa.Connection:
        if session.twophase:
            raise UnitOfWorkError(
                "an inbox takes no part in two-phase commits: what is prepared is neither handled "
                "nor free to be handled by another one"
            )
        try:
            bind = session.get_bind(clause=self._write)
        except UnboundExecutionError as error:
            raise UnitOfWorkError(
                f"the session has no bind for the inbox: bind {self.table.fullname} where its "
                "handlers write"
            ) from error
        if isinstance(bind, sa.Connection) and bind.in_transaction():
            raise UnitOfWorkError(f"the session joins its connection's: {_JOINS_NONE}")
        with translated():
            connection = session.connection(bind_arguments={"bind": bind})
        watch_errors(connection.dialect)
        if commits_each_statement(connection):
            raise UnitOfWorkError(
                "the session's connection is in AUTOCOMMIT, where the mark and what the handler "
                "writes are two facts"
            )
        if not is_safe(getattr(connection.engine, "_proxied", connection.engine)):
            problem = f"{connection.engine.url!r} would begin transactions too late"
            raise ConfigurationError([f"{problem}: call make_sqlite_safe(engine) first"])
        return connection

    def _marked(
        self, connection: sa.Connection, mark: Callable[[sa.Connection], AnswerT | None]
    ) -> AnswerT | None:
        try:
            return mark(connection)
        except DBAPIError as error:
            if is_conflict(error):
                raise _LostRaceError(error) from error
            with translated(connection, self.table):
                raise

    def _handle(
        self,
        work: WorkT,
        session: Session,
        connection: sa.Connection,
        handler: Callable[[WorkT], object],
    ) -> None:
        begun = session.get_transaction(), connection.get_transaction()
        with _commits_guarded(session, connection) as guard:
            synchronous_result("handler", handler(work))
            root = connection.get_transaction()
            is_active = root is not None and root.is_active
            if not is_active or (session.get_transaction(), root) != begun:
                raise UnitOfWorkError(
                    "the handler has ended the transaction in which the event is marked: leave "
                    "that to the inbox"
                )
            with translated(connection):
                refuse_undone(connection)
                refuse_rolling_back(connection)
            guard.is_open = True
            if isinstance(work, SqlAlchemyUnitOfWork):
                work.commit()
            else:
                with translated(connection), lost_races_told():
                    session.commit()


class _LostRaceError(Exception):
    """A mark could not be written because of what others did at the same time."""

    def __init__(self, error: DBAPIError) -> None:
        super().__init__(error)
        self.error = error


@contextlib.contextmanager
def _commits_guarded(session: Session, connection: sa.Connection) -> Iterator[_CommitGuard]:
    """Guard them until the end: both may be used again."""
    guard = _CommitGuard()
    add_listener(connection, "commit", guard.check)
    try:
        with writes_elsewhere_refused(session, connection):
            yield guard
    finally:
        remove_listener(connection, "commit", guard.check)


def _session_of(work: object) -> Session:
    if isinstance(work, SqlAlchemyUnitOfWork):
        return work.session
    if isinstance(work, Session):
        return work
    raise TypeError(
        f"{safe_repr(work)}: the inbox works in what a sessionmaker, or SqlAlchemyUnitsOfWork, makes"
    )
