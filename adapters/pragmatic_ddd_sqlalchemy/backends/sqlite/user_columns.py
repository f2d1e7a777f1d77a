"""How SQLite treats the application's own columns."""

import re
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.user_columns import (
    IUserColumns,
    rounded_key_error,
)

# SQLite takes a name after DEFAULT for a string, unless it is one of these keywords.
_NAME = re.compile(
    r'(?!(?:NULL|TRUE|FALSE|CURRENT_(?:DATE|TIME|TIMESTAMP))$)([^\W\d]\w*)|"([^"]*)"', re.IGNORECASE
)


class SqliteUserColumns(IUserColumns):
    """The rules for the application's columns on SQLite.

    SQLite has no ``SET x = DEFAULT``, and stores a ``Numeric`` as a float.
    """

    has_exact_decimals = False

    def can_compare(self, number: int, column_type: sa.types.TypeEngine[int]) -> bool:
        return super().can_compare(number, sa.BigInteger())  # every integer has 64 bits

    def server_default(self, column: sa.Column[Any], connection: sa.Connection) -> str:
        table = column.table
        columns = sa.func.pragma_table_info(table.name, connection.schema_for_object(table))
        described = columns.table_valued("name", "dflt_value").c
        is_named = described.name.collate("NOCASE") == column.name
        default = connection.scalar(sa.select(described.dflt_value).where(is_named)) or "NULL"
        if name := _NAME.fullmatch(default):
            return "'{}'".format((name[1] or name[2]).replace("'", "''"))
        return f"({default})"

    def check_sort_key(self, key: sa.ColumnElement[Any], dialect: sa.Dialect) -> None:
        if isinstance(key.type.dialect_impl(dialect), sa.Numeric):
            raise rounded_key_error(key, "a float on SQLite")
