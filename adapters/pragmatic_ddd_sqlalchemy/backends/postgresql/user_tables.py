"""What PostgreSQL does to the application's own tables when a row is deleted."""

import contextlib
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import INTERVAL

from pragmatic_ddd_sqlalchemy.backends.interfaces.user_tables import IncomingKey, IUserTables

# A partition's copy of a key has a parent constraint.
_INCOMING_KEYS = sa.text("""
    SELECT
        CASE WHEN referring.relnamespace <> referred.relnamespace THEN CAST(nspname AS text) END,
        CAST(referring.relname AS text),
        ARRAY(
            SELECT CAST(attname AS text) FROM pg_attribute
            WHERE attrelid = conrelid AND attnum = ANY (conkey)
        ),
        CASE confdeltype
            WHEN 'c' THEN 'CASCADE' WHEN 'n' THEN 'SET NULL' WHEN 'd' THEN 'SET DEFAULT'
            ELSE 'NO ACTION'
        END,
        row_security_active(conrelid)
    FROM pg_constraint
    JOIN pg_class AS referring ON referring.oid = conrelid
    JOIN pg_class AS referred ON referred.oid = confrelid
    JOIN pg_namespace ON pg_namespace.oid = referring.relnamespace
    WHERE conparentid = 0
        AND confrelid = to_regclass(concat_ws('.', quote_ident(:schema), quote_ident(:table)))
""")


class PostgreSqlUserTables(IUserTables):
    """Reads the foreign keys and exact column types of an application's table on PostgreSQL.

    An error aborts the transaction, and a cascade ignores row-level security.
    """

    def incoming_keys(self, connection: sa.Connection, table: sa.Table) -> list[IncomingKey]:
        names = {"schema": connection.schema_for_object(table), "table": table.name}
        return [IncomingKey(*row) for row in connection.execute(_INCOMING_KEYS, names)]

    def surviving_errors(self, connection: sa.Connection) -> contextlib.AbstractContextManager[Any]:
        return connection.begin_nested()

    def exact_type(self, stored: sa.types.TypeEngine[Any]) -> sa.types.TypeEngine[Any]:
        return _AsText(stored) if isinstance(stored, sa.JSON | INTERVAL) else stored


class _AsText(sa.types.UserDefinedType[str]):
    """A column type that transfers a value as text.

    It is for values that Python would round, such as an interval of one month.
    """

    cache_ok = False

    def __init__(self, stored: sa.types.TypeEngine[Any]) -> None:
        self.stored = stored

    def column_expression(self, colexpr: sa.ColumnElement[Any]) -> sa.ColumnElement[Any]:
        return sa.cast(colexpr, sa.Text)

    def bind_expression(self, bindvalue: sa.BindParameter[Any]) -> sa.ColumnElement[Any]:
        return sa.cast(sa.cast(bindvalue, sa.Text), self.stored)
