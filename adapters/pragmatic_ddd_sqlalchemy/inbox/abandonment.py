"""Ends the transaction of an abandoned handler, and gives its place in the pool to others."""

import asyncio
import contextlib
import contextvars
import sqlite3
import threading
from typing import Any, cast
from weakref import WeakSet

import sqlalchemy as sa
from sqlalchemy.util import await_only, greenlet_spawn

from pragmatic_ddd.application.durable.calls import HandlerCall
from pragmatic_ddd.application.threads import start_thread
from pragmatic_ddd_sqlalchemy.connections.engine import has_single_connection
from pragmatic_ddd_sqlalchemy.inbox.transaction_watch import TransactionWatch

_SQLITE_STATEMENT_SECONDS = 0.5


class HeldConnection:
    """The connection of a running handler. It is created in that handler's thread or task."""

    def __init__(
        self, connection: sa.Connection, watch: TransactionWatch, call: HandlerCall
    ) -> None:
        self._connection = connection
        self._pooled = connection.connection
        self._driver_connection = cast("Any", self._pooled.driver_connection)
        is_sqlite = connection.dialect.name == "sqlite"
        self.sqlite = SqliteStatements(self._driver_connection, call) if is_sqlite else None
        self._loop = asyncio.get_running_loop() if connection.dialect.is_async else None
        self._watch = watch
        self._call = call

    def take_away(self) -> None:
        """Release its locks, from another thread."""
        if has_single_connection(self._connection.engine):
            return  # it holds the whole database
        if self._loop is not None:
            closing = greenlet_spawn(self._close_on_loop)
            contextvars.Context().run(asyncio.run_coroutine_threadsafe, closing, self._loop)
            return
        # After its COMMIT, the thread may be returning the connection to the pool by itself.
        if self._pooled.is_valid and not self._call.is_committing:
            self._pooled.detach()
            if self.sqlite is not None:
                self.sqlite.roll_back()
        if self._watch.disconnect():
            # A server that is executing a statement does not notice the closed socket.
            start_thread("inbox-terminate", self._watch.terminate_session)

    def _close_on_loop(self) -> None:
        if self._connection.closed:
            return
        if self.sqlite is not None:
            await_only(self._driver_connection.interrupt())
        self._connection.invalidate()
        self._watch.terminate_session()


class SqliteStatements:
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

    def before_execute(self, _connection: sa.Connection, cursor: object, *_: object) -> None:
        """Reject the statement if the call has ended, because its transaction may be gone."""
        self._idle.clear()  # before the check, so that ``roll_back`` misses no statement
        try:
            self._call.check()
        except Exception:
            self._idle.set()
            raise
        if isinstance(cursor, sqlite3.Cursor):
            self._cursors.add(cursor)

    def after_execute(self, *_: object) -> None:
        """Note the end of a statement."""
        self._idle.set()

    def roll_back(self) -> None:
        """End the transaction from another thread. Closing could crash a running statement."""
        if not self._idle.wait(_SQLITE_STATEMENT_SECONDS):
            self._was_interrupted = True
            self._connection.interrupt()
            # This waits for the statement, and may be interrupted together with it.
            with contextlib.suppress(sqlite3.OperationalError):
                self._connection.execute("PRAGMA query_only = ON")
        self._connection.execute("PRAGMA query_only = ON")  # a rollback enables autocommit
        self._connection.rollback()

    def close_interrupted(self) -> None:
        """Close the unread results that prevent a rollback. Only the handler's thread may."""
        if self._was_interrupted:
            for cursor in self._cursors:
                with contextlib.suppress(sqlite3.ProgrammingError):  # the connection is closed
                    cursor.close()
