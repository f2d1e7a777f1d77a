"""Recognizes the tables in an outbox's schema by the indexes that are named after them.

That takes one statement, while reflecting the columns takes one for each table on MySQL.
"""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql


def schema_indexes(outbox: sa.Table, connection: sa.Connection) -> set[tuple[str, str]]:
    """Return the table and the name of each index in the outbox's schema."""
    location = {"schema": schema_of(outbox, connection), "name": outbox.name}
    rows = (
        TableSql(outbox, lambda backend: backend.catalog.index_names)
        .on(connection)
        .execute(connection, location)
    )
    return {(str(table), str(index)) for table, index in rows}


def outbox_names(indexes: set[tuple[str, str]]) -> set[str]:
    """Return the outbox tables in a result of ``schema_indexes``."""
    return {table for table, index in indexes if index == f"{table}_hindered"}
