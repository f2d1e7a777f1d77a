"""Reads the list of a server's sessions.

MySQL 9 fails every query of ``information_schema.processlist`` while a visible statement contains a
four-byte character, such as an emoji. ``performance_schema.processlist`` has the same columns and
needs no privilege. It is only the fallback, because MariaDB lacks it and it can be switched off.
"""

import logging
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from pragmatic_ddd_sqlalchemy.backends.mysql.errors import number_of

_CANNOT_CONVERT_STRING = 3854
_HAS_FALLBACK = sa.text("SELECT 1 FROM performance_schema.processlist WHERE id = CONNECTION_ID()")
_is_reading_sessions = ContextVar("is_reading_sessions", default=False)


def query_sessions(
    connection: sa.Connection, query: sa.TextClause, parameters: Mapping[str, object] | None = None
) -> sa.CursorResult[*tuple[Any, ...]]:
    """Execute a query that may read ``information_schema.processlist``."""
    try:
        return _execute_quietly(connection, query, parameters)
    except DBAPIError as error:
        # A disabled table is empty, so every session would seem to have ended.
        if number_of(error) != _CANNOT_CONVERT_STRING or not connection.scalar(_HAS_FALLBACK):
            raise
    text = query.text.replace("information_schema.processlist", "performance_schema.processlist")
    return _execute_quietly(connection, sa.text(text), parameters)


def _execute_quietly(
    connection: sa.Connection, query: sa.TextClause, parameters: Mapping[str, object] | None
) -> sa.CursorResult[*tuple[Any, ...]]:
    """Execute a query, and keep the server's warnings about it out of the log.

    asyncmy logs every warning, and MySQL 8.0.35 has deprecated the table. The server cannot omit
    the warning, because setting ``max_error_count`` needs an administrative privilege.
    """
    if connection.dialect.driver == "asyncmy":
        logging.getLogger("asyncmy").addFilter(_is_about_another_query)  # added only once
    token = _is_reading_sessions.set(True)
    try:
        return connection.execute(query, parameters)
    finally:
        _is_reading_sessions.reset(token)


def _is_about_another_query(_: logging.LogRecord) -> bool:
    return not _is_reading_sessions.get()
