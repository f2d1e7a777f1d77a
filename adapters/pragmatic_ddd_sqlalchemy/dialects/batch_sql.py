"""Builds statements that read or change many rows by key, for every supported database.

The rows are passed as one JSON parameter, so a statement's text does not depend on their number.
"""

import datetime as dt
from collections.abc import Mapping, Sequence
from typing import Any, Generic, TypeVar, cast

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.dialects.table_sql import TableSql
from pragmatic_ddd_sqlalchemy.rows import batches
from pragmatic_ddd_sqlalchemy.tables import dialect_named

Values = Mapping[str, Any]
RowT = TypeVar("RowT", bound=Mapping[str, object])

_KINDS = ("postgresql", "mysql", "sqlite")
# MySQL cannot lock a JSON_TABLE and needs OF. MariaDB lacks OF and ignores this comment.
_LOCK = {"postgresql": "FOR UPDATE OF t", "mysql": "FOR UPDATE /*!80001 OF t */"}


def time_text(connection: sa.Connection, moment: dt.datetime) -> str:
    """Format a UTC time as a value of a batch."""
    text = moment.isoformat(" ", "microseconds")
    return text if connection.dialect.name == "postgresql" else text.removesuffix("+00:00")


def time_parameter(connection: sa.Connection, moment: dt.datetime) -> dt.datetime | str:
    """Return a UTC time as a parameter of its own, for which asyncpg does not accept text."""
    return moment if connection.dialect.name == "postgresql" else time_text(connection, moment)


@attrs.frozen
class BatchQuery(Generic[RowT]):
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


def as_dicts(result: "sa.CursorResult[*tuple[Any, ...]]") -> list[dict[str, Any]]:
    """Return the rows of a result by column name."""
    names = tuple(result.keys())
    return [dict(zip(names, row, strict=True)) for row in result.all()]


def as_rows(_row_type: type[RowT], result: "sa.CursorResult[*tuple[Any, ...]]") -> list[RowT]:
    """Return the rows of a result whose columns are the keys of a ``TypedDict``."""
    return cast("list[RowT]", as_dicts(result))


def column_names(row_type: type[RowT]) -> tuple[str, ...]:
    """Return the keys of a ``TypedDict``, including the inherited ones."""
    return tuple(row_type.__annotations__)


@attrs.frozen
class BatchSql:
    """Builds the statements for one table, whose alias is ``t``. Names are separated by spaces.

    Attributes:
        table: The table.
        batch_table: The table that defines the columns of a batch, if it is another one.
    """

    table: sa.Table
    batch_table: sa.Table | None = None

    def select(
        self,
        row_type: type[RowT],
        *,
        by: str,
        index: str = "",
        skip_locked: bool = False,
        given: str = "",
        computed: Mapping[str, Mapping[str, str]] | None = None,
    ) -> BatchQuery[RowT]:
        """Select the columns of a ``TypedDict`` by the primary key or an index.

        With ``skip_locked``, lock the rows. For a key that is not a column, ``computed`` has the
        expression for each kind of database. ``given`` lists the columns of the batch, if the
        expressions need more than ``by``.
        """
        expressions = computed or {}

        def listed(kind: str) -> str:
            return ", ".join(
                f"{expressions[name][kind]} AS {name}" if name in expressions else f"t.{name}"
                for name in column_names(row_type)
            )

        texts = {
            kind: f"SELECT {listed(kind)} FROM {self._join(kind, given or by, by, index)} "
            + (_skip_locked(kind) if skip_locked else "")
            for kind in _KINDS
        }
        return BatchQuery(TableSql(self.table, texts), row_type)

    def query(self, text: str, index: str) -> TableSql:
        """Return a plain statement, with ``{indexed}`` for the table and ``{skip_locked}``."""
        texts = {
            kind: text.replace("{indexed}", _indexed(kind, index)).replace(
                "{skip_locked}", _skip_locked(kind)
            )
            for kind in _KINDS
        }
        return TableSql(self.table, texts)

    def insert(self, columns: str, *, or_add_to: str = "", or_replace: str = "") -> BatchStatement:
        """Insert rows in order. If a key exists, lock its row and increase or replace columns."""
        names = columns.split()
        listed = ", ".join(names)
        values = ", ".join(f":{name}" for name in names)
        changes = [f"{name} = {{old}}.{name} + {{new}}.{name}" for name in or_add_to.split()]
        changes += [f"{name} = {{new}}.{name}" for name in or_replace.split()]
        conflict = duplicate = ""
        if changes:
            key = ", ".join(self._key.split())
            change = ", ".join(changes).format
            conflict = f"ON CONFLICT ({key}) DO UPDATE SET {change(old='t', new='excluded')}"
            # Not VALUES(), for which MySQL sends a deprecation warning.
            duplicate = "ON DUPLICATE KEY UPDATE " + change(old="{table}", new="b")
        # MySQL's drivers combine plain rows, and would escape a payload in JSON twice.
        mysql = (
            f"SELECT * FROM {self.source('mysql', columns)}" if changes else f"VALUES ({values})"
        )
        return self._statement(
            {
                "postgresql": f"INSERT INTO {{table}} AS t ({listed}) "
                f"SELECT * FROM {self.source('postgresql', columns)} {conflict}",
                "mysql": f"INSERT INTO {{table}} ({listed}) {mysql} {duplicate}",
                "sqlite": f"INSERT INTO {{table}} AS t ({listed}) VALUES ({values}) {conflict}",
            }
        )

    def update(self, columns: str) -> BatchStatement:
        """Set columns by the primary key."""
        key = self._key
        given = f"{key} {columns}"

        def assignments(form: str) -> str:
            return ", ".join(map(form.format, columns.split()))

        return self._statement(
            {
                "postgresql": f"UPDATE {{table}} AS t SET {assignments('{0} = b.{0}')} "
                f"FROM {self.source('postgresql', given)} WHERE {_probed(key)}",
                "mysql": f"UPDATE {self._join('mysql', given, key)} "
                f"SET {assignments('t.{0} = b.{0}')}",
                "sqlite": f"UPDATE {{table}} SET {assignments('{0} = :{0}')} WHERE {_bound(key)}",
            }
        )

    def delete(self, *, by: str = "", row_by_row: bool = False) -> BatchStatement:
        """Delete rows by the primary key, or by its first columns.

        Pass ``row_by_row`` for a transaction of the application. PostgreSQL may scan tables
        there, and a plan that was prepared for a tiny table would scan it for each key.
        """
        key = by or self._key
        single = f"DELETE FROM {{table}} WHERE {_bound(key)}"
        source = self.source("postgresql", key)
        joined = f"DELETE FROM {{table}} AS t USING {source} WHERE {_probed(key)}"
        return self._statement(
            {
                "postgresql": single if row_by_row else joined,
                "mysql": f"DELETE t FROM {self._join('mysql', key, key)}",
                "sqlite": single,
            }
        )

    @property
    def _key(self) -> str:
        return " ".join(self.table.primary_key.columns.keys())

    def _statement(self, texts: Mapping[str, str]) -> BatchStatement:
        return BatchStatement(TableSql(self.table, texts))

    def _join(self, kind: str, columns: str, by: str, index: str = "") -> str:
        """Read the batch first. Any other plan would scan or lock unrelated rows."""
        join = {"postgresql": "JOIN", "mysql": "STRAIGHT_JOIN", "sqlite": "CROSS JOIN"}[kind]
        condition = _probed(by) if kind == "postgresql" else _joined(by)
        return f"{self.source(kind, columns)} {join} {_indexed(kind, index)} ON {condition}"

    def source(self, kind: str, columns: str) -> str:
        """Return the batch as a table with the alias ``b``, for one kind of database."""
        source, column = {
            "postgresql": ("json_to_recordset(CAST(:batch AS json)) AS b ({})", "{0} {1}"),
            "mysql": ("JSON_TABLE(:batch, '$[*]' COLUMNS ({})) AS b", "{0} {1} PATH '$.{0}'"),
            "sqlite": (
                "(SELECT {} FROM json_each(:batch)) AS b",
                "json_extract(value, '$.{0}') {0}",
            ),
        }[kind]
        dialect = dialect_named(kind)
        table = self.table if self.batch_table is None else self.batch_table
        types = {name: table.c[name].type.compile(dialect) for name in columns.split()}
        return source.format(", ".join(column.format(*definition) for definition in types.items()))


def _joined(columns: str) -> str:
    return " AND ".join(f"t.{name} = b.{name}" for name in columns.split())


def _probed(columns: str) -> str:
    """Return a join condition with which PostgreSQL looks up each row of the batch.

    The planner expects 100 rows in any batch. The NULLIF reduces that estimate to one, and ANY
    rules out hash and merge joins, which read the whole table or index.
    """
    first, *others = columns.split()
    conditions = [f"t.{first} = ANY (ARRAY[b.{first}])", f"NULLIF(b.{first}, b.{first}) IS NULL"]
    return " AND ".join(conditions + [_joined(name) for name in others])


def _bound(columns: str) -> str:
    return " AND ".join(f"{name} = :{name}" for name in columns.split())


def _indexed(kind: str, index: str) -> str:
    if kind == "mysql":
        return f"{{table}} AS t FORCE INDEX ({index or 'PRIMARY'})"
    return f"{{table}} AS t INDEXED BY {index}" if kind == "sqlite" and index else "{table} AS t"


def _skip_locked(kind: str) -> str:
    return f"{_LOCK[kind]} SKIP LOCKED" if kind in _LOCK else ""
