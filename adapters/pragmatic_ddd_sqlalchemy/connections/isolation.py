"""Sets a connection's isolation level without losing its pool slot if the connection breaks.

With pg8000 and the MySQL drivers, setting and resetting the level are round trips. SQLAlchemy
neither translates their errors nor returns a connection to the pool if the reset fails, so each
such failure would permanently shrink the pool.
"""

import functools
import logging
from collections.abc import Callable
from contextvars import ContextVar

import sqlalchemy as sa
from sqlalchemy.dialects.mysql.base import MySQLDialect
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.exc import DBAPIError, OperationalError, SQLAlchemyError
from sqlalchemy.pool import ConnectionPoolEntry

from pragmatic_ddd_sqlalchemy.connections.engine import chosen_isolation_level
from pragmatic_ddd_sqlalchemy.errors import server_code

_logger = logging.getLogger(__name__)

_TRANSACTION_IN_PROGRESS = 1568  # an error of MySQL and MariaDB
_HOOKED = "_pragmatic_ddd_resets_safely"
# The connection whose reset has just failed. Its check-in follows in the same call.
_not_reset: ContextVar[DBAPIConnection | None] = ContextVar("not_reset", default=None)


def enable_safe_reset(engine: sa.Engine) -> None:
    """Make the engine's pool discard a connection whose level cannot be reset. Idempotent."""
    dialect = engine.dialect
    if dialect.name != "sqlite" and _HOOKED not in vars(dialect):
        sa.event.listen(engine.pool, "checkin", _discard_if_not_reset)
        reset = functools.partial(_reset, dialect.reset_isolation_level)
        vars(dialect).update({_HOOKED: True}, reset_isolation_level=reset)


def set_isolation_level(connection: sa.Connection, level: str) -> None:
    """Set the level until the connection is closed.

    Raises:
        OperationalError: The driver failed. The connection has been invalidated.
    """
    try:
        connection.execution_options(isolation_level=level)
    except SQLAlchemyError:
        raise
    except Exception as error:
        connection.invalidate(error)
        raise OperationalError(None, None, error, connection_invalidated=True) from error


def prefer_read_committed(connection: sa.Connection) -> bool:
    """Replace MySQL's default level for the next transaction, unless the user has chosen a level.

    Returns:
        ``False`` if it is too late, because a listener has begun that transaction on the server.
    """
    if not isinstance(connection.dialect, MySQLDialect) or chosen_isolation_level(connection):
        return True
    if connection.default_isolation_level != "REPEATABLE READ":  # chosen on the server
        return True
    try:
        # Unlike the execution option, this is a single statement, and needs no reset.
        connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
    except DBAPIError as error:
        if server_code(error) != _TRANSACTION_IN_PROGRESS:
            raise
        return False
    return True


def _reset(reset: Callable[[DBAPIConnection], None], connection: DBAPIConnection) -> None:
    try:
        reset(connection)
    except Exception as error:  # noqa: BLE001  # each driver has its own errors
        _logger.warning("discarding a connection whose isolation level was not reset: %s", error)
        _not_reset.set(connection)


def _discard_if_not_reset(connection: DBAPIConnection | None, entry: ConnectionPoolEntry) -> None:
    if connection is not None and connection is _not_reset.get():
        _not_reset.set(None)
        entry.invalidate()
