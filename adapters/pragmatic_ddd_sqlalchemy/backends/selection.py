"""Selects the back end for a SQLAlchemy dialect, and imports only that one."""

import functools
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import IOutboxDialect
from pragmatic_ddd_sqlalchemy.backends.interfaces.rollbacks import IRollbackRules
from pragmatic_ddd_sqlalchemy.backends.interfaces.server import IServer
from pragmatic_ddd_sqlalchemy.backends.interfaces.transactions import ITransactionRules
from pragmatic_ddd_sqlalchemy.backends.interfaces.user_columns import IUserColumns
from pragmatic_ddd_sqlalchemy.backends.interfaces.user_tables import IUserTables
from pragmatic_ddd_sqlalchemy.backends.mysql import errors as mysql_errors
from pragmatic_ddd_sqlalchemy.backends.postgresql import errors as postgresql_errors
from pragmatic_ddd_sqlalchemy.backends.sqlite import errors as sqlite_errors
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import MYSQL

DIALECT_NAMES = ("postgresql", *MYSQL, "sqlite")
# An error does not name its database. Each of these knows no cause for another database's error.
ERROR_CLASSIFIERS = (postgresql_errors.causes_of, mysql_errors.causes_of, sqlite_errors.causes_of)


class _StandardRules(ITransactionRules, IRollbackRules, IUserColumns, IUserTables):
    """The default rules, for an unsupported database that the application's other sessions use."""


_STANDARD_RULES = _StandardRules()


@functools.cache
def find_backend(dialect_name: str) -> Backend | None:
    """Return the back end for a dialect's name, or ``None`` if the database is not supported."""
    if dialect_name == "postgresql":
        from pragmatic_ddd_sqlalchemy.backends.postgresql import backend as postgresql

        return postgresql.POSTGRESQL
    if dialect_name in MYSQL:
        from pragmatic_ddd_sqlalchemy.backends.mysql import backend as mysql

        return mysql.MYSQL
    if dialect_name == "sqlite":
        from pragmatic_ddd_sqlalchemy.backends.sqlite import backend as sqlite

        return sqlite.SQLITE
    return None


def backend_of(dialect: sa.Dialect) -> Backend:
    """Return the back end for the dialect of an engine or a connection.

    Raises:
        OutboxSchemaError: The database is not supported.
    """
    backend = find_backend(dialect.name)
    if backend is None:
        raise OutboxSchemaError(
            [f"unsupported database {dialect.name!r}: expected one of {', '.join(DIALECT_NAMES)}"]
        )
    return backend


def transactions_of(dialect: sa.Dialect) -> ITransactionRules:
    """Return the transaction rules of any database."""
    backend = find_backend(dialect.name)
    return _STANDARD_RULES if backend is None else backend.transactions


def rollbacks_of(dialect: sa.Dialect) -> IRollbackRules:
    """Return the rollback rules of any database."""
    backend = find_backend(dialect.name)
    return _STANDARD_RULES if backend is None else backend.rollbacks


def columns_of(dialect: sa.Dialect) -> IUserColumns:
    """Return how any database treats the application's columns."""
    backend = find_backend(dialect.name)
    return _STANDARD_RULES if backend is None else backend.user_columns


def user_tables_of(dialect: sa.Dialect) -> IUserTables:
    """Return what any database does to the application's tables when a row is deleted."""
    backend = find_backend(dialect.name)
    return _STANDARD_RULES if backend is None else backend.user_tables


def server_of(dialect: sa.Dialect) -> IServer | None:
    """Return the server of a supported database that has one."""
    backend = find_backend(dialect.name)
    return None if backend is None else backend.server


def is_embedded(dialect: sa.Dialect) -> bool:
    """Return whether the database is known to run inside the process."""
    backend = find_backend(dialect.name)
    return backend is not None and backend.server is None


def outbox_dialect(table: sa.Table, dialect: sa.Dialect, backdating: int = 0) -> IOutboxDialect:
    """Return the statements for an outbox table, which backdate due rows by some seconds.

    Raises:
        OutboxSchemaError: The database is not supported.
    """
    return backend_of(dialect).outbox(table, dialect, backdating)


def force_index[SelectT: sa.Select[*tuple[Any, ...]]](
    query: SelectT, table: sa.Table, index: str
) -> SelectT:
    """Make a query read a table by an index, on each database whose planner needs that hint."""
    for name in MYSQL:
        query = query.with_hint(table, f"FORCE INDEX ({index})", name)
    return query
