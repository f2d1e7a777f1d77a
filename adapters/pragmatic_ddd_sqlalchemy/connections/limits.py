"""Checks of a connection's server, character set and packet size."""

from collections.abc import Iterable, Mapping
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd_sqlalchemy.backends.interfaces.limits import ConnectionLimits, cached_limits
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of, find_backend


def limits_of(connection: sa.Connection) -> ConnectionLimits:
    """Return the limits of a connection, cached for its lifetime."""
    return cached_limits(connection, _query_limits)


def server_problem(connection: sa.Connection) -> str | None:
    """Describe a server that is too old. Only then may this begin a transaction."""
    catalog = backend_of(connection.dialect).catalog
    if catalog.supports(connection.dialect):
        return None
    if problem := limits_of(connection).server_problem:  # TiDB reports an old version of MySQL
        return problem
    version = ".".join(map(str, connection.dialect.server_version_info or ()))
    return f"the outbox requires {catalog.min_server_version} or newer, got {version}"


def check_character_set(connection: sa.Connection) -> None:
    """Check that a connection can transfer every Unicode character.

    Raises:
        OutboxSchemaError: The connection uses a narrower character set, or its server is TiDB.
    """
    problems = limits_of(connection).problems
    if problems:
        raise OutboxSchemaError(problems)


def check_packet_size(connection: sa.Connection, rows: Iterable[Mapping[str, Any]]) -> None:
    """Check that each row fits into one packet.

    Raises:
        RefusedByDatabaseError: A row exceeds the server's limit. Nothing was sent.
    """
    limits_of(connection).check_packet_size(rows)


def _query_limits(connection: sa.Connection) -> ConnectionLimits:
    backend = find_backend(connection.dialect.name)
    return ConnectionLimits() if backend is None else backend.connections.query_limits(connection)
