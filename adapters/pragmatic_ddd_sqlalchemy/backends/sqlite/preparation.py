"""The settings and the BEGIN of an engine that ``make_sqlite_safe`` has prepared."""

import contextlib
import datetime as dt
import sqlite3
import time

import sqlalchemy as sa
from sqlalchemy.engine.interfaces import DBAPIConnection, DBAPICursor

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd_sqlalchemy.backends.connection_options import reads_only

_misuse = MisuseLog(__name__)


def is_in_memory(engine: sa.Engine) -> bool:
    """Return whether the engine uses an in-memory SQLite database."""
    if engine.dialect.name != "sqlite":
        return False
    name = engine.url.database or ""
    names_memory = "mode=memory" in name or engine.url.query.get("mode") == "memory"
    return not name or ":memory:" in name or names_memory


def prepare_connection(
    connection: DBAPIConnection, url: sa.URL, busy_timeout: dt.timedelta
) -> None:
    """Enable WAL mode, full synchronization and the busy timeout."""
    milliseconds = int(busy_timeout / dt.timedelta(milliseconds=1))
    # Turn off the driver's implicit BEGIN. ``begin`` starts transactions instead.
    connection.isolation_level = None
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute(f"PRAGMA busy_timeout = {milliseconds}")
        was_wal = _first_value(cursor, "PRAGMA journal_mode") == "wal"
        _enable_wal(cursor, busy_timeout)
        if not was_wal:
            _warn_of_switch(cursor, url)
        cursor.execute("PRAGMA synchronous = FULL")


def begin(connection: sa.Connection) -> None:
    """Begin a transaction, with the write lock unless the connection only reads."""
    try:
        connection.exec_driver_sql("BEGIN" if reads_only(connection) else "BEGIN IMMEDIATE")
    except sa.exc.OperationalError as error:
        if "database is locked" in str(error.orig):
            error.add_detail(
                "another transaction holds SQLite's write lock, even if it only reads: close its "
                "session sooner, bind it to read_only(engine), or pass "
                "Application.service(prepare_sqlite=False), so that reading takes no lock"
            )
        raise


def release_locks(connection: DBAPIConnection, *_: object) -> None:
    """Roll back before a connection is closed after Ctrl-C or ``sys.exit()`` in a statement.

    The traceback still refers to the statement, which would keep the closed connection alive and
    the file locked.
    """
    with contextlib.suppress(sqlite3.Error):
        connection.rollback()


def _first_value(cursor: DBAPICursor, query: str) -> object:
    cursor.execute(query)
    return cursor.fetchall()[0][0]


def _warn_of_switch(cursor: DBAPICursor, url: sa.URL) -> None:
    """Warn if an existing database is now in WAL mode, because its backups may be file copies."""
    if _first_value(cursor, "PRAGMA journal_mode") != "wal":
        return  # it is in memory, or its file system does not support WAL
    if _first_value(cursor, "SELECT count(*) FROM sqlite_master WHERE type = 'table'"):
        _misuse.always("sqlite-switched-to-wal").warn(
            "switched the SQLite database %s to WAL mode, so a copy of that file alone lacks "
            "recent commits: back it up with VACUUM INTO. To undo the switch, pass "
            "Application.service(prepare_sqlite=False) and run PRAGMA journal_mode = DELETE once",
            url.database,
        )


def _enable_wal(cursor: DBAPICursor, timeout: dt.timedelta) -> None:
    """Switch to WAL mode. SQLite ignores its busy timeout if another writer prevents that."""
    deadline = time.monotonic() + timeout.total_seconds()
    while True:
        try:
            cursor.execute("PRAGMA journal_mode = WAL")
        except sqlite3.OperationalError as error:
            if "database is locked" not in str(error) or time.monotonic() >= deadline:
                raise
            cursor.execute("BEGIN IMMEDIATE")  # waits for the writer, without blocking a loop
            cursor.execute("ROLLBACK")
        else:
            return
