"""Finds out whether an engine's listeners rely on PostgreSQL transactions.

A listener may use SET LOCAL to select the schema, the role or a tenant, which has no effect outside
a transaction.
"""

from typing import Any

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.connections.isolation import set_isolation_level

_SETTINGS = sa.text("""
SELECT current_setting('search_path'), current_setting('role'),
    EXISTS (SELECT 1 FROM pg_class WHERE relname = :table AND relrowsecurity) AS has_policies
""")


def relies_on_transactions(connection: sa.Connection, table: sa.Table) -> bool:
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
