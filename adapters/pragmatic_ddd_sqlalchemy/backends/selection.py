"""Selects the back end for a SQLAlchemy dialect."""

import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import IOutboxDialect
from pragmatic_ddd_sqlalchemy.backends.interfaces.syntax import SelectT
from pragmatic_ddd_sqlalchemy.backends.mysql.backend import MYSQL
from pragmatic_ddd_sqlalchemy.backends.postgresql.backend import POSTGRESQL
from pragmatic_ddd_sqlalchemy.backends.sqlite.backend import SQLITE

BACKENDS = (POSTGRESQL, MYSQL, SQLITE)

_BY_NAME = {name: backend for backend in BACKENDS for name in backend.names}


def backend_of(dialect: sa.Dialect) -> Backend:
    """Return the back end for the dialect of an engine or a connection.

    Raises:
        OutboxSchemaError: The database is not supported.
    """
    backend = _BY_NAME.get(dialect.name)
    if backend is None:
        raise OutboxSchemaError(
            [f"unsupported database {dialect.name!r}: expected one of {', '.join(_BY_NAME)}"]
        )
    return backend


def outbox_dialect(table: sa.Table, dialect: sa.Dialect) -> IOutboxDialect:
    """Return the statements for an outbox table.

    Raises:
        OutboxSchemaError: The database is not supported.
    """
    return backend_of(dialect).outbox(table, dialect)


def force_index(query: SelectT, table: sa.Table, index: str) -> SelectT:
    """Make a query read a table by an index, on each database whose planner needs that hint."""
    for backend in BACKENDS:
        query = backend.syntax.force_index(query, table, index)
    return query
