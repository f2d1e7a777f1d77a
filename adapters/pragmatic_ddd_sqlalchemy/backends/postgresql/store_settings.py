"""Runs a store's single statements in autocommit, unless something relies on a transaction.

A listener may use SET LOCAL to select the schema, the role or a tenant, which has no effect outside
a transaction.

The store therefore uses transactions if a listener runs a statement on ``begin`` or changes the
search path or the role, or if the table has row-level security. It checks this once, so listeners
must be added before the start. Autocommit also needs psycopg, psycopg2 or asyncpg, and a server
whose default isolation level is READ COMMITTED.
"""

import threading
from typing import Any

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from pragmatic_ddd_sqlalchemy.backends.connection_options import set_isolation_level
from pragmatic_ddd_sqlalchemy.backends.interfaces.connections import IStoreSettings
from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import server_code
from pragmatic_ddd_sqlalchemy.backends.interfaces.limits import (
    ConnectionLimits,
    cached_limits,
    character_set_problems,
)

_ISOLATION_LEVEL = "READ COMMITTED"
# These switch to autocommit on the client. pg8000 sends a statement as several requests, which a
# pooler could pass to different server sessions outside a transaction.
_AUTOCOMMIT_DRIVERS = ("psycopg", "psycopg2", "asyncpg")
# asyncpg may look up a type between preparing and executing a statement. Outside a transaction, a
# pooler can switch to another server session at that point.
_UNKNOWN_PREPARED_STATEMENT = "26000"
_LIMITS = sa.text(
    "SELECT current_setting('client_encoding'), current_setting('default_transaction_isolation')"
)
_SETTINGS = sa.text("""
SELECT current_setting('search_path'), current_setting('role'),
    EXISTS (SELECT 1 FROM pg_class WHERE relname = :table AND relrowsecurity) AS has_policies
""")


class PostgreSqlStoreSettings(IStoreSettings):
    """Prepares a store's PostgreSQL connections for transactions and single statements.

    Every setting lasts only until the connection returns to its pool.
    """

    def __init__(self, engine: sa.Engine, table: sa.Table) -> None:
        self._engine = engine
        self._table = table
        self._requires_transactions = threading.Event()
        self._has_checked_listeners = threading.Event()

    @property
    def can_autocommit(self) -> bool:
        return (
            self._engine.dialect.driver in _AUTOCOMMIT_DRIVERS
            and not self._engine.get_execution_options().get("postgresql_readonly")
            and not self._requires_transactions.is_set()
        )

    def use_autocommit(self, connection: sa.Connection) -> bool:
        if self._has_checked_listeners.is_set():
            set_isolation_level(connection, "AUTOCOMMIT")
        elif _relies_on_transactions(connection, self._table):
            self._requires_transactions.set()
            return False
        else:
            self._has_checked_listeners.set()
        if cached_limits(connection, query_limits).autocommit_isolation != _ISOLATION_LEVEL:
            self._requires_transactions.set()
            return False
        return True

    def needs_transaction(self, error: DBAPIError) -> bool:
        if server_code(error) != _UNKNOWN_PREPARED_STATEMENT:
            return False
        self._requires_transactions.set()
        return True

    def set_isolation(self, connection: sa.Connection) -> None:
        set_isolation_level(connection, _ISOLATION_LEVEL)


def query_limits(connection: sa.Connection) -> ConnectionLimits:
    """Ask the server for the limits of a connection."""
    encoding, isolation = connection.execute(_LIMITS).one()
    return ConnectionLimits(
        problems=character_set_problems({str(encoding)} - {"UTF8"}, "client_encoding=utf8"),
        autocommit_isolation=str(isolation).upper(),
    )


def _relies_on_transactions(connection: sa.Connection, table: sa.Table) -> bool:
    """Compare the settings inside and outside a transaction. It leaves autocommit switched on."""
    parameters = {"table": table.name}
    with connection.begin():
        has_begin_statement = _has_sent_begin(connection)
        inside = connection.execute(_SETTINGS, parameters).one()
    set_isolation_level(connection, "AUTOCOMMIT")
    # A policy may read any custom setting, and the server cannot list those.
    if has_begin_statement or inside.has_policies:
        return True
    with connection.begin():
        return connection.execute(_SETTINGS, parameters).one() != inside


def _has_sent_begin(connection: sa.Connection) -> bool:
    """The drivers send BEGIN only before the first statement."""
    driver_connection: Any = connection.connection.driver_connection
    if connection.dialect.driver == "asyncpg":
        return bool(driver_connection.is_in_transaction())
    return bool(driver_connection.info.transaction_status)
