"""A statement on one table, which the back end of a connection's database completes."""

import datetime as dt
from collections.abc import Callable, Mapping

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, render
from pragmatic_ddd_sqlalchemy.rows import utc

type Text = str | Callable[[Backend], str | None]


@attrs.frozen(eq=False)
class TableSql:
    """Builds a statement at its first use on each database.

    Attributes:
        table: The table that replaces ``{table}``.
        text: The SQL, or a function that gets it from a back end, if that has one.
            ``{now}`` is the database time, and ``{for_update}`` locks rows if the database can.
        fragments: Replacements for other placeholders.
        other_tables: Further tables, by their placeholder.
    """

    table: sa.Table
    text: Text
    fragments: Mapping[str, str] = attrs.field(factory=dict)
    other_tables: Mapping[str, sa.Table] = attrs.field(factory=dict)
    _cache: dict[str, Sql | None] = attrs.field(factory=dict, init=False)

    def is_for(self, connection: sa.Connection) -> bool:
        """Return whether the connection's database has this statement."""
        return self._for(connection.dialect) is not None

    def on(self, connection: sa.Connection) -> Sql:
        """Return the statement for the connection's database.

        Raises:
            OutboxSchemaError: The database is not supported.
        """
        statement = self._cache.get(connection.dialect.name) or self._for(connection.dialect)
        assert statement is not None  # noqa: S101  # for an optional one, callers check is_for
        return statement

    def _for(self, dialect: sa.Dialect) -> Sql | None:
        if dialect.name not in self._cache:
            self._cache[dialect.name] = self._build(backend_of(dialect))
        return self._cache[dialect.name]

    def _build(self, backend: Backend) -> Sql | None:
        text = self.text if isinstance(self.text, str) else self.text(backend)
        if text is None:
            return None
        syntax = {"now": backend.syntax.now, "for_update": backend.syntax.for_update}
        sql = render(text, {**self.fragments, **syntax, "table": self.table})
        return attrs.evolve(sql, other_tables=self.other_tables)


def database_time(connection: sa.Connection, table: sa.Table) -> dt.datetime:
    """Return the time on the database's clock, in UTC."""
    statement = TableSql(table, "SELECT {now}").on(connection)
    return utc(statement.execute(connection).scalar_one())
