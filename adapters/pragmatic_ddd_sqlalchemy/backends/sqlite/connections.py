"""Connections to SQLite, which have no limits and no idle timeout."""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.connections import (
    IConnections,
    IFileLock,
    IStoreSettings,
)
from pragmatic_ddd_sqlalchemy.backends.interfaces.limits import ConnectionLimits
from pragmatic_ddd_sqlalchemy.backends.sqlite.maintenance import SqliteFileLock


class SqliteConnections(IConnections):
    """The connection settings of SQLite. A store keeps those that the engine has prepared."""

    # SQLite cannot report that a file was opened read-only, so files are always reopened.
    read_only_probe = "PRAGMA database_list"
    file_lock: IFileLock | None = SqliteFileLock()

    def query_limits(self, connection: sa.Connection) -> ConnectionLimits:
        return ConnectionLimits()

    def store_settings(
        self, engine: sa.Engine, table: sa.Table, *, has_own_pool: bool
    ) -> IStoreSettings:
        return _Unchanged()


class _Unchanged(IStoreSettings):
    """Store settings that leave a connection unchanged.

    SQLite has one isolation level, and a transaction takes no round trip.
    """
