"""Builds statements that read or change many rows by key, for every supported database.

The rows are passed as one JSON parameter, so a statement's text does not depend on their number.
"""

import datetime as dt
from collections.abc import Callable, Mapping, Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.interfaces.syntax import key_columns
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.primitives.sql import Values, as_rows, column_names
from pragmatic_ddd_sqlalchemy.rows import batches
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql


def time_text(connection: sa.Connection, moment: dt.datetime) -> str:
    """Format a UTC time as a value of a batch."""
    return backend_of(connection.dialect).syntax.time_text(moment)


def time_parameter(connection: sa.Connection, moment: dt.datetime) -> dt.datetime | str:
    """Return a UTC time as a parameter of its own."""
    return backend_of(connection.dialect).syntax.time_parameter(moment)


@attrs.frozen
class BatchQuery[RowT: Mapping[str, object]]:
    """A query that takes a list of keys."""

    sql: TableSql
    row_type: type[RowT]

    def fetch(self, connection: sa.Connection, keys: Sequence[Values]) -> list[RowT]:
        """Return the matching rows, in any order."""
        found: list[RowT] = []
        for batch in batches(keys):
            result = self.sql.on(connection).execute(connection, {"batch": batch})
            found += as_rows(self.row_type, result)
        return found


@attrs.frozen
class BatchStatement:
    """A statement that takes a list of rows."""

    sql: TableSql

    def execute(self, connection: sa.Connection, rows: Sequence[Values]) -> int:
        """Apply the statement to each row, and return the driver's row count."""
        statement = self.sql.on(connection)
        if ":batch" in statement.text:
            results = [statement.execute(connection, {"batch": batch}) for batch in batches(rows)]
            return sum(result.rowcount for result in results)
        return statement.execute_many(connection, rows).rowcount if rows else 0


@attrs.frozen
class BatchSql:
    """Builds the statements for one table, whose alias is ``t``. Names are separated by spaces.

    Attributes:
        table: The table.
        batch_table: The table that defines the columns of a batch, if it is another one.
    """

    table: sa.Table
    batch_table: sa.Table | None = None

    def select[RowT: Mapping[str, object]](
        self,
        row_type: type[RowT],
        *,
        by: str,
        index: str = "",
        skip_locked: bool = False,
        for_update: bool = False,
        given: str = "",
        computed: Mapping[str, Callable[[Backend], str]] | None = None,
    ) -> BatchQuery[RowT]:
        """Select the columns of a ``TypedDict`` by the primary key or an index.

        With ``skip_locked`` or ``for_update``, lock the rows. The latter waits for locked ones. For
        a key that is not a column, ``computed`` gets the expression from a back end. ``given``
        lists the columns of the batch, if the expressions need more than ``by``.
        """
        expressions = computed or {}

        def text(backend: Backend) -> str:
            syntax = backend.syntax
            columns = ", ".join(
                f"{expressions[name](backend)} AS {name}" if name in expressions else f"t.{name}"
                for name in column_names(row_type)
            )
            batch_table = self.table if self.batch_table is None else self.batch_table
            rows = syntax.join(syntax.batch(batch_table, given or by), by, index)
            lock = syntax.skip_locked if skip_locked or for_update else ""
            if for_update:
                lock = lock.removesuffix(" SKIP LOCKED")
            return f"SELECT {columns} FROM {rows} {lock}"

        return BatchQuery(TableSql(self.table, text), row_type)

    def query(self, text: str, index: str) -> TableSql:
        """Return a plain statement, with ``{indexed}`` for the table and ``{skip_locked}``."""

        def completed(backend: Backend) -> str:
            indexed = text.replace("{indexed}", backend.syntax.indexed(index))
            return indexed.replace("{skip_locked}", backend.syntax.skip_locked)

        return TableSql(self.table, completed)

    def insert(self, columns: str, *, or_add_to: str = "", or_replace: str = "") -> BatchStatement:
        """Insert rows in order. If a key exists, lock its row and increase or replace columns."""
        assignments = [f"{name} = {{old}}.{name} + {{new}}.{name}" for name in or_add_to.split()]
        assignments += [f"{name} = {{new}}.{name}" for name in or_replace.split()]
        changes = ", ".join(assignments)
        return self._statement(lambda backend: backend.syntax.insert(self.table, columns, changes))

    def update(self, columns: str) -> BatchStatement:
        """Set columns by the primary key."""
        return self._statement(lambda backend: backend.syntax.update(self.table, columns))

    def delete(self, *, by: str = "", row_by_row: bool = False) -> BatchStatement:
        """Delete rows by the primary key, or by its first columns.

        Pass ``row_by_row`` for a transaction of the application. PostgreSQL may scan tables
        there, and a plan that was prepared for a tiny table would scan it for each key.
        """
        key = by or key_columns(self.table)
        return self._statement(
            lambda backend: backend.syntax.delete(self.table, key, row_by_row=row_by_row)
        )

    def _statement(self, text: Callable[[Backend], str]) -> BatchStatement:
        return BatchStatement(TableSql(self.table, text))
