"""Ends the SQLite transaction of an abandoned handler from another thread."""

import contextlib
import sqlite3
import threading
from typing import Any, cast
from weakref import WeakSet

import sqlalchemy as sa
from sqlalchemy.util import await_only

from pragmatic_ddd.application.durable.calls import HandlerCall
from pragmatic_ddd_sqlalchemy.backends.interfaces.transactions import (
    IRunningStatements,
)

_STATEMENT_SECONDS = 0.5


class SqliteStatements(IRunningStatements):
    """Tracks a handler's statements, so that another thread can end its transaction.

    That thread cannot ask SQLite whether a statement is running: on newer versions, the call waits
    for the statement while it holds the GIL. Nor can it always interrupt, because SQLite then
    rejects every statement, including a rollback, until all unread results are closed.
    """

    def __init__(self, connection: sqlite3.Connection, call: HandlerCall) -> None:
        self._connection = connection
        self._call = call
        self._cursors: WeakSet[sqlite3.Cursor] = WeakSet()
        self._was_interrupted = False
        self._idle = threading.Event()
        self._idle.set()

    def before_execute(self, _connection: sa.Connection, cursor: object, /, *_: object) -> None:
        self._idle.clear()  # before the check, so that ``roll_back`` misses no statement
        try:
            self._call.check()
        except Exception:
            self._idle.set()
            raise
        if isinstance(cursor, sqlite3.Cursor):
            self._cursors.add(cursor)

    def after_execute(self, *_: object) -> None:
        self._idle.set()

    def roll_back(self) -> None:
        """End the transaction from another thread. Closing could crash a running statement."""
        if not self._idle.wait(_STATEMENT_SECONDS):
            self._was_interrupted = True
            self._connection.interrupt()
            # This waits for the statement, and may be interrupted together with it.
            with contextlib.suppress(sqlite3.OperationalError):
                self._connection.execute("PRAGMA query_only = ON")
        self._connection.execute("PRAGMA query_only = ON")  # a rollback enables autocommit
        self._connection.rollback()

    def interrupt_on_loop(self) -> None:
        connection = cast("Any", self._connection)  # aiosqlite's methods are coroutines
        await_only(connection.interrupt())
        # A cancelled task closes the connection when its statement ends. Let it begin first, by
        # waiting in the driver's queue: of two concurrent calls to close, the second never returns.
        with contextlib.suppress(sqlite3.ProgrammingError, ValueError):  # it has closed it
            await_only(connection.cursor())

    def close_interrupted(self) -> None:
        if self._was_interrupted:
            for cursor in self._cursors:
                with contextlib.suppress(sqlite3.ProgrammingError):  # the connection is closed
                    cursor.close()
