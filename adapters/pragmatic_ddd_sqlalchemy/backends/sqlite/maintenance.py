"""Transactions for background maintenance that do not disturb other users of a SQLite file.

Without WAL, a COMMIT waits for all readers and keeps new ones out meanwhile, even if it has changed
nothing. And while any connection holds the write lock, a reader that starts to write fails at once.
Maintenance therefore reads until it has something to write, and then locks only a free file.

Without WAL, readers that always overlap postpone the purge and the heartbeat indefinitely. After 30
s without a heartbeat, the command line treats the subscribers as stopped.
"""

import contextlib
import re
import sqlite3
from collections.abc import Iterator
from typing import cast

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.connections import IFileLock, WriteAttemptedError
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener, remove_listener

# With WAL, only writers are in the way, and waiting for them blocks no other connection.
_WAL_WAIT_MILLISECONDS = 250
_SELECT = re.compile(r"\s*SELECT\b", re.IGNORECASE)


class SqliteFileLock(IFileLock):
    """Locks the file only for maintenance that has something to write."""

    @contextlib.contextmanager
    def stopping_at_first_write(self, connection: sa.Connection) -> Iterator[None]:
        # Not PRAGMA query_only, whose error would pass for a failover and empty the pool.
        def check(_connection: object, _cursor: object, statement: str, *_: object) -> None:
            if not _SELECT.match(statement):
                raise WriteAttemptedError

        add_listener(connection, "before_cursor_execute", check)
        try:
            yield
        finally:
            remove_listener(connection, "before_cursor_execute", check)

    def lock_if_free(self, connection: sa.Connection) -> None:
        run = connection.exec_driver_sql
        timeout = run("PRAGMA busy_timeout").scalar_one()
        is_wal = run("PRAGMA journal_mode").scalar_one() == "wal"
        # aiosqlite's connection has the same attributes.
        driver = cast("sqlite3.Connection", connection.connection.driver_connection)
        had_begun = driver.in_transaction  # by a listener, or by the driver with autocommit=False
        try:
            run(
                f"PRAGMA busy_timeout = {min(timeout, _WAL_WAIT_MILLISECONDS) if is_wal else 0}"
            ).close()
            if had_begun:
                run("ROLLBACK")
            run("BEGIN EXCLUSIVE")  # with WAL, it means IMMEDIATE
        finally:
            if not connection.invalidated:
                run(f"PRAGMA busy_timeout = {timeout}").close()  # the application shares the pool
                if had_begun and not driver.in_transaction:
                    run("BEGIN")  # or the driver's rollback would fail
