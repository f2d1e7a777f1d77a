"""Identifies and empties the tables of a read model on PostgreSQL."""

import contextlib
from collections.abc import Iterator, Sequence

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.read_models import IReadModelSql
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql

_CATALOG_NAME = """
SELECT CAST(to_regclass(
    concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:name AS text)))) AS text)
"""
_REFERRING_TABLES = """
SELECT CAST(CAST(c.conrelid AS regclass) AS text) FROM pg_constraint AS c
WHERE c.conparentid = 0 AND c.confrelid = to_regclass(
    concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:name AS text))))
"""
_SCHEMA_IN_SEARCH_PATH = sa.text("""
SELECT n.nspname FROM pg_class AS t JOIN pg_namespace AS n ON n.oid = t.relnamespace
WHERE t.oid = to_regclass(quote_ident(CAST(:name AS text)))
""")
# A statement gets this lock before its snapshot.
_WRITERS = """
SELECT virtualtransaction FROM pg_locks
WHERE relation = CAST(CAST(pg_typeof(CAST(NULL AS {table})) AS text) AS regclass)
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND mode = 'RowExclusiveLock'
"""


class PostgreSqlReadModelSql(IReadModelSql):
    """The SQL that finds and empties a read model's tables on PostgreSQL.

    One statement empties all tables, because foreign keys are checked at its end.
    """

    catalog_name = _CATALOG_NAME
    referring_tables = _REFERRING_TABLES

    def find_schema(self, table_name: str, connection: sa.Connection) -> str | None:
        schema: str | None = connection.scalar(_SCHEMA_IN_SEARCH_PATH, {"name": table_name})
        return schema

    def delete_together(self, deletes: Sequence[sa.Delete], connection: sa.Connection) -> None:
        first, *others = deletes
        connection.execute(first.add_cte(*(delete.cte() for delete in others)))

    def writers_of(self, table: sa.Table, connection: sa.Connection) -> set[str]:
        return set(Sql(_WRITERS, table).execute(connection).scalars())

    @contextlib.contextmanager
    def rejecting_hidden_rows(self, connection: sa.Connection) -> Iterator[None]:
        connection.exec_driver_sql("SET LOCAL row_security = off")
        yield  # after a failure, the rollback restores the setting
        connection.exec_driver_sql("SET LOCAL row_security = on")
