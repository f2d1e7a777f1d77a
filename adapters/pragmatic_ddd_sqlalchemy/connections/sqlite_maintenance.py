"""Transactions for background maintenance that do not disturb other users of a SQLite file.

Without WAL, a COMMIT waits for all readers and keeps new ones out meanwhile, even if it has changed
nothing. And while any connection holds the write lock, a reader that starts to write fails at once.
Maintenance therefore reads until it has something to write, and then locks only a free file.
"""

import contextlib
import re
import sqlite3
from collections.abc import Iterator
from typing import cast

import sqlalchemy as sa

# With WAL, only writers are in the way, and waiting for them blocks no other connection.
_WAL_WAIT_MILLISECONDS = 250
_SELECT = re.compile(r"\s*SELECT\b", re.IGNORECASE)


class WriteAttemptedError(Exception):
    """A statement that may write was about to run. It was not sent."""


@contextlib.contextmanager
def stopping_at_first_write(connection: sa.Connection) -> Iterator[None]:
    """Raise ``WriteAttemptedError`` instead of sending any statement but a SELECT."""

    # Not PRAGMA query_only, whose error would pass for a failover and empty the pool.
    def check(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if not _SELECT.match(statement):
            raise WriteAttemptedError

    sa.event.listen(connection, "before_cursor_execute", check)
    try:
        yield
    finally:
        sa.event.remove(connection, "before_cursor_execute", check)


def lock_if_free(connection: sa.Connection) -> None:
    """Take every lock that a new transaction's COMMIT needs, or fail with "database is locked"."""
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
