"""A statement on one table, which the back end of a connection's database completes."""

import datetime as dt
from collections.abc import Callable, Mapping
from typing import TypeAlias

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError

from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import server_code
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.sql import Sql, render

Text: TypeAlias = str | Callable[[Backend], str]

_DUPLICATE_CODE = 1062


@attrs.frozen(eq=False)
class TableSql:
    """Builds a statement at its first use on each database.

    Attributes:
        table: The table that replaces ``{table}``.
        text: The SQL, or a function that gets it from a back end. ``{now}`` is the database time,
            and ``{for_update}`` locks rows if the database can.
        fragments: Replacements for other placeholders.
        other_tables: Further tables, by their placeholder.
    """

    table: sa.Table
    text: Text | Mapping[str, str]
    fragments: Mapping[str, str] = attrs.field(factory=dict)
    other_tables: Mapping[str, sa.Table] = attrs.field(factory=dict)
    _cache: dict[str, Sql] = attrs.field(factory=dict, init=False)

    def is_for(self, connection: sa.Connection) -> bool:
        """Return whether there is a variant for the connection's database."""
        return (
            isinstance(self.text, Mapping) and backend_of(connection.dialect).names[0] in self.text
        )

    def on(self, connection: sa.Connection) -> Sql:
        """Return the statement for the connection's database.

        Raises:
            OutboxSchemaError: The database is not supported.
        """
        dialect = connection.dialect
        statement = self._cache.get(dialect.name)
        if statement is None:
            statement = self._cache[dialect.name] = self._for(backend_of(dialect))
        return statement

    def _for(self, backend: Backend) -> Sql:
        given = self.text[backend.names[0]] if isinstance(self.text, Mapping) else self.text
        text = given if isinstance(given, str) else given(backend)
        syntax = {"now": backend.syntax.now, "for_update": backend.syntax.for_update}
        sql = render(text, {**self.fragments, **syntax, "table": self.table})
        return attrs.evolve(sql, other_tables=self.other_tables)


def database_time(connection: sa.Connection, table: sa.Table) -> dt.datetime:
    """Return the time on the database's clock, in UTC."""
    statement = TableSql(table, "SELECT {now}").on(connection)
    return utc(statement.execute(connection).scalar_one())


def is_duplicate(error: IntegrityError) -> bool:
    """Return whether this is the duplicate key error of MySQL or MariaDB."""
    return server_code(error) == _DUPLICATE_CODE
