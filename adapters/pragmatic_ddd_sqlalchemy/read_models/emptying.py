"""Deletes all rows of a read model's tables, and no others."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence

import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_sqlalchemy.sql import schema_of
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql

LISTING_ADVICE = (
    "list a table in tables=[...] only if the read model has written all its rows, because a "
    "rebuild deletes them"
)
FOREIGN_KEY_FIX = f"remove that key; {LISTING_ADVICE}"

# Both queries spell a name as the catalog does, so that equal names mean the same table.
_CATALOG_NAME = {
    "postgresql": """
SELECT CAST(to_regclass(
    concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:name AS text)))) AS text)
""",
    "mysql": """
SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.tables
WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :name
""",
    "sqlite": """
SELECT name FROM sqlite_master
WHERE type = 'table' AND name = :name COLLATE NOCASE AND :schema IS NULL
""",
}
_REFERRING_TABLES = {
    "postgresql": """
SELECT CAST(CAST(c.conrelid AS regclass) AS text) FROM pg_constraint AS c
WHERE c.conparentid = 0 AND c.confrelid = to_regclass(
    concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:name AS text))))
""",
    "mysql": """
SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.key_column_usage
WHERE referenced_table_schema = COALESCE(:schema, DATABASE()) AND referenced_table_name = :name
""",
    "sqlite": """
SELECT t.name FROM sqlite_master AS t, pragma_foreign_key_list(t.name) AS k
WHERE t.type = 'table' AND k."table" = :name COLLATE NOCASE AND :schema IS NULL
""",
}


def empty_tables(
    tables: Sequence[sa.Table], connection: sa.Connection, *, dry_run: bool = False
) -> None:
    """Empty the tables for a rebuild. A dry run shows whether this user can do so.

    Raises:
        SubscriptionError: Another table has a foreign key to one of them.
    """
    _check_foreign_keys(tables, connection)
    is_postgresql = connection.dialect.name == "postgresql"
    if is_postgresql:  # fail instead of leaving the rows that a policy hides
        connection.exec_driver_sql("SET LOCAL row_security = off")
    delete_rows(tables, connection, dry_run=dry_run)
    if is_postgresql:
        connection.exec_driver_sql("SET LOCAL row_security = on")


def delete_rows(
    tables: Sequence[sa.Table], connection: sa.Connection, *, dry_run: bool = False
) -> None:
    """Delete all rows, even if they refer to each other. No other table may refer to them."""
    deletes = [sa.delete(table).where(sa.false() if dry_run else sa.true()) for table in tables]
    if connection.dialect.name == "postgresql":  # it checks the keys at the end of a statement
        first, *others = deletes
        connection.execute(first.add_cte(*(delete.cte() for delete in others)))
        return
    with _foreign_keys_suspended(connection):
        for delete in deletes:
            connection.execute(delete)


@contextlib.contextmanager
def _foreign_keys_suspended(connection: sa.Connection) -> Iterator[None]:
    if connection.dialect.name == "sqlite":
        suspend = "PRAGMA defer_foreign_keys = ON"
        restore = "PRAGMA defer_foreign_keys = OFF"
    else:
        previous = connection.exec_driver_sql("SELECT @@foreign_key_checks").scalar_one()
        suspend = "SET foreign_key_checks = 0"
        restore = f"SET foreign_key_checks = {previous}"
    try:
        connection.exec_driver_sql(suspend)
        yield
    finally:
        if not connection.invalidated:
            connection.exec_driver_sql(restore)


def _check_foreign_keys(tables: Sequence[sa.Table], connection: sa.Connection) -> None:
    """Read the catalog, because a delete also cascades to tables that this code does not know."""
    listed = {name for table in tables for name in _read_names(_CATALOG_NAME, table, connection)}
    for table in tables:
        for name in _read_names(_REFERRING_TABLES, table, connection):
            if name not in listed:
                raise SubscriptionError(
                    f"a rebuild would empty table {table.fullname}, to which {name} has a foreign "
                    f"key: {FOREIGN_KEY_FIX}"
                )


def _read_names(
    sql_by_dialect: Mapping[str, str], table: sa.Table, connection: sa.Connection
) -> Sequence[str]:
    location = {"schema": schema_of(table, connection), "name": table.name}
    query = TableSql(table, sql_by_dialect).on(connection)
    return query.execute(connection, location).scalars().all()
