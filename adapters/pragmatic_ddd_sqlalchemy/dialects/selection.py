"""Selection of the outbox dialect for an engine."""

import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd_sqlalchemy.dialects.dialect import IOutboxDialect
from pragmatic_ddd_sqlalchemy.dialects.mysql import MySqlDialect
from pragmatic_ddd_sqlalchemy.dialects.postgresql import PostgreSqlDialect
from pragmatic_ddd_sqlalchemy.dialects.sqlite import SqliteDialect

_DIALECTS: dict[str, type[PostgreSqlDialect | MySqlDialect | SqliteDialect]] = {
    "postgresql": PostgreSqlDialect,
    "mysql": MySqlDialect,
    "mariadb": MySqlDialect,
    "sqlite": SqliteDialect,
}


def outbox_dialect(table: sa.Table, dialect: sa.Dialect) -> IOutboxDialect:
    """Return the outbox dialect for a table and a SQLAlchemy dialect.

    Raises:
        OutboxSchemaError: The database is not supported.
    """
    kind = _DIALECTS.get(dialect.name)
    if kind is None:
        raise OutboxSchemaError(
            [f"unsupported database {dialect.name!r}: expected one of {', '.join(_DIALECTS)}"]
        )
    return kind.for_table(table, dialect)
