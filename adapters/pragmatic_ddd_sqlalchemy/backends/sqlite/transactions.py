"""How SQLite locks and commits transactions."""

import sqlite3
from contextlib import AbstractContextManager
from typing import cast

import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.durable.calls import HandlerCall
from pragmatic_ddd_sqlalchemy.backends.interfaces.transactions import (
    IRunningStatements,
    ITransactionRules,
)
from pragmatic_ddd_sqlalchemy.backends.sqlite import unprepared
from pragmatic_ddd_sqlalchemy.backends.sqlite.running_statements import SqliteStatements


class SqliteTransactionRules(ITransactionRules):
    """The locking and commit behaviour of SQLite.

    A writer locks the whole database. On a prepared engine, BEGIN takes that lock.
    """

    has_concurrent_writers = False

    def driver_commits(self, connection: sa.Connection) -> bool:
        # make_sqlite_safe sets it deliberately and issues BEGIN itself.
        return unprepared.commits_each_statement(connection)

    def take_write_lock(self, connection: sa.Connection, table: sa.Table | None) -> None:
        unprepared.take_write_lock(connection, table)

    def locks_at_first_write(self, dialect: sa.Dialect) -> bool:
        return unprepared.is_unprepared(dialect)

    def begin_with_write_lock(self, connection: sa.Connection) -> bool:
        return unprepared.begin_with_write_lock(connection)

    def release_write_lock(self, connection: sa.Connection) -> None:
        unprepared.release_write_lock(connection)

    def reporting_long_lock(
        self, dialect: sa.Dialect, key: tuple[str, ...], scope: MisuseLog
    ) -> AbstractContextManager[None] | None:
        if not unprepared.is_unprepared(dialect):
            return None
        return unprepared.reporting_long_lock(key, scope)

    def track_statements(self, connection: sa.Connection, call: HandlerCall) -> IRunningStatements:
        driver = cast("sqlite3.Connection", connection.connection.driver_connection)
        return SqliteStatements(driver, call)
