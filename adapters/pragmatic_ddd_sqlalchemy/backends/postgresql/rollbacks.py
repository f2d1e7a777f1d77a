"""Detects an aborted transaction, whose COMMIT PostgreSQL would turn into a rollback."""

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from pragmatic_ddd_sqlalchemy.backends.interfaces.rollbacks import IRollbackRules

# libpq transaction states, as psycopg and psycopg2 report them.
_IDLE = 0
_FAILED = 3
_IDLE_LIMIT = (
    "the connection was closed during the transaction, for example because a slow call outlasted "
    "idle_in_transaction_session_timeout"
)


class PostgreSqlRollbackRules(IRollbackRules):
    """Detects an aborted transaction on PostgreSQL.

    It reads the driver's status, and sends a statement only if the driver has none.
    """

    def disconnect_hint(self, connection: sa.Connection) -> str | None:
        # It discards an error that arrives between two statements.
        return _IDLE_LIMIT if connection.dialect.driver == "asyncpg" else None

    def is_known_aborted(self, connection: sa.Connection) -> bool:
        return _transaction_status(connection) == _FAILED

    def hides_abort(self, connection: sa.Connection) -> bool:
        return _transaction_status(connection) is None  # asyncpg

    def is_intact(self, connection: sa.Connection) -> bool:
        status = _transaction_status(connection)
        if status is not None:
            return status not in (_IDLE, _FAILED)
        try:
            connection.execute(sa.text("SELECT 1"))
        except DBAPIError:
            return False
        return True


def _transaction_status(connection: sa.Connection) -> int | None:
    """Return the driver's cached transaction status, or ``None`` if it has none."""
    driver = connection.connection.driver_connection
    # psycopg's ``info`` would create two objects for each call.
    info = getattr(driver, "pgconn", None) or getattr(driver, "info", None)
    status: int | None = getattr(info, "transaction_status", None)
    return status
