"""Keeps a connection's pool slot if it breaks while its isolation level is reset.

With pg8000 and the MySQL drivers, setting and resetting the level are round trips. SQLAlchemy
neither translates their errors nor returns a connection to the pool if the reset fails, so each
such failure would permanently shrink the pool.
"""

from collections.abc import Callable
from contextvars import ContextVar

import sqlalchemy as sa
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.pool import ConnectionPoolEntry

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd_sqlalchemy.backends.selection import is_embedded
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.instrumentation.methods import wrap_method

_logger = get_logger(__name__)

_HOOKED = "_pragmatic_ddd_resets_safely"
# The connection whose reset has just failed. Its check-in follows in the same call.
_not_reset: ContextVar[DBAPIConnection | None] = ContextVar("not_reset", default=None)


def enable_safe_reset(engine: sa.Engine) -> None:
    """Make the engine's pool discard a connection whose level cannot be reset. Idempotent."""
    dialect = engine.dialect
    if not is_embedded(dialect) and _HOOKED not in vars(dialect):
        add_listener(engine.pool, "checkin", _discard_if_not_reset)
        wrap_method(dialect, "reset_isolation_level", _reset)
        vars(dialect)[_HOOKED] = True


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
