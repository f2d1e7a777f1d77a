"""Finds out whether optional tables exist, and whether the user may read them."""

from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.errors import is_denied
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of


def has_tables(tables: Sequence[sa.Table], connection: sa.Connection) -> bool:
    """Return whether these tables of one schema exist. MySQL hides those without a grant."""
    # Not has_table, which fails on MySQL for a user whose privileges are granted by table.
    names = sa.inspect(connection).get_table_names(schema_of(tables[0], connection))
    return all(table.name in names for table in tables)


def if_readable(table: sa.Table, connection: sa.Connection) -> sa.Table | None:
    """Return a table, unless it is missing or the user may not read it."""
    if not has_tables([table], connection):
        return None
    try:
        with connection.begin_nested():
            connection.execute(sa.select(table.c[0]).where(sa.false())).all()
    except sa.exc.DBAPIError as error:
        if not is_denied(error):
            raise
        return None
    return table
