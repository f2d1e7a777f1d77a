"""Ends the transaction of an abandoned handler, and gives its place in the pool to others.

Behind a pooler, a running statement keeps its locks until it ends. On SQLite, a statement is
interrupted unless it has returned a row, so an unread result keeps the write lock until it is
closed or the handler ends.
"""

import asyncio
import contextlib
import contextvars

import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd.application.background.threads import start_thread
from pragmatic_ddd.application.durable.calls import HandlerCall
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.connections.engine import has_single_connection
from pragmatic_ddd_sqlalchemy.handler_transaction.transaction_watch import TransactionWatch


class HeldConnection:
    """The connection of a running handler. It is created in that handler's thread or task."""

    def __init__(
        self, connection: sa.Connection, watch: TransactionWatch, call: HandlerCall
    ) -> None:
        self._connection = connection
        self._pooled = connection.connection
        self.statements = transactions_of(connection.dialect).track_statements(connection, call)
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
            if self.statements is not None:
                self.statements.roll_back()
        if self._watch.disconnect():
            # A server that is executing a statement does not notice the closed socket.
            start_thread("inbox-terminate", self._watch.terminate_session)

    def _close_on_loop(self) -> None:
        if self.statements is not None and not self._connection.closed:
            self.statements.interrupt_on_loop()
        if self._connection.closed:  # the handler may also have ended during the interruption
            return
        self._connection.invalidate()
        self._watch.terminate_session()


def detached_on_abandon(
    idle: sa.Connection, call: HandlerCall | None
) -> contextlib.AbstractContextManager[None]:
    """Give up the place of an idle connection in its pool if the call is abandoned in the block."""
    # A task is cancelled instead, and its pool cannot be used from another thread.
    if call is None or idle.dialect.is_async or has_single_connection(idle.engine):
        return contextlib.nullcontext()
    return call.on_abandon(idle.detach)
