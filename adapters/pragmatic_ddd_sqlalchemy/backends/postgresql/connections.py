"""The limits, settings and idle timeouts of connections to PostgreSQL."""

from contextlib import AbstractContextManager

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.connections import (
    IConnections,
    IStoreSettings,
)
from pragmatic_ddd_sqlalchemy.backends.interfaces.limits import ConnectionLimits
from pragmatic_ddd_sqlalchemy.backends.postgresql import suspension
from pragmatic_ddd_sqlalchemy.backends.postgresql.store_settings import (
    PostgreSqlStoreSettings,
    query_limits,
)


class PostgreSqlConnections(IConnections):
    """The connection limits, settings and idle timeouts of PostgreSQL.

    An idle limit applies to one transaction.
    """

    read_only_probe = "SHOW transaction_read_only"
    ends_suspended_transactions = False

    def query_limits(self, connection: sa.Connection) -> ConnectionLimits:
        return query_limits(connection)

    def store_settings(
        self, engine: sa.Engine, table: sa.Table, *, has_own_pool: bool
    ) -> IStoreSettings:
        return PostgreSqlStoreSettings(engine, table)

    def begin_with_idle_limit(
        self, connection: sa.Connection, seconds: int | None
    ) -> AbstractContextManager[object]:
        if seconds is None:
            return connection.begin()
        return suspension.begin_with_idle_limit(connection, seconds)

    def terminate_suspended(self, connection: sa.Connection) -> None:
        suspension.terminate_suspended(connection)
