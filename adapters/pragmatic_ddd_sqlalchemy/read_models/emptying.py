"""Deletes all rows of a read model's tables, and no others."""

from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql

LISTING_ADVICE = (
    "list a table in tables=[...] only if the read model has written all its rows, because a "
    "rebuild deletes them"
)
# An execution option that tells these deletes from those of a subscriber that asks for a rebuild.
IS_EMPTYING = "pragmatic_ddd_is_emptying"
FOREIGN_KEY_FIX = f"remove that key; {LISTING_ADVICE}"


def empty_tables(
    tables: Sequence[sa.Table], connection: sa.Connection, *, dry_run: bool = False
) -> None:
    """Empty the tables for a rebuild. A dry run shows whether this user can do so.

    Raises:
        SubscriptionError: Another table has a foreign key to one of them.
    """
    _check_foreign_keys(tables, connection)
    with backend_of(connection.dialect).read_models.rejecting_hidden_rows(connection):
        delete_rows(tables, connection, dry_run=dry_run)


def delete_rows(
    tables: Sequence[sa.Table], connection: sa.Connection, *, dry_run: bool = False
) -> None:
    """Delete all rows, even if they refer to each other. No other table may refer to them."""
    condition = sa.false() if dry_run else sa.true()
    options = {IS_EMPTYING: True}
    deletes = [sa.delete(table).where(condition).execution_options(**options) for table in tables]
    backend_of(connection.dialect).read_models.delete_together(deletes, connection)


def _check_foreign_keys(tables: Sequence[sa.Table], connection: sa.Connection) -> None:
    """Read the catalog, because a delete also cascades to tables that this code does not know."""
    sql = backend_of(connection.dialect).read_models
    listed = {name for table in tables for name in _read_names(sql.catalog_name, table, connection)}
    for table in tables:
        for name in _read_names(sql.referring_tables, table, connection):
            if name not in listed:
                raise SubscriptionError(
                    f"a rebuild would empty table {table.fullname}, to which {name} has a foreign "
                    f"key: {FOREIGN_KEY_FIX}"
                )


def _read_names(text: str, table: sa.Table, connection: sa.Connection) -> Sequence[str]:
    location = {"schema": schema_of(table, connection), "name": table.name}
    query = TableSql(table, text).on(connection)
    return query.execute(connection, location).scalars().all()
