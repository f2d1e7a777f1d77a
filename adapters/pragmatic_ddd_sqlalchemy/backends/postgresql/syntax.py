"""PostgreSQL's pieces of SQL."""

import datetime as dt

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.syntax import (
    ISyntax,
    bound,
    joined,
    key_columns,
    listed,
    on_conflict,
    typed,
)
from pragmatic_ddd_sqlalchemy.tables import dialect_named


class PostgreSqlSyntax(ISyntax):
    """The SQL syntax of PostgreSQL. Every statement takes a batch as one parameter."""

    now = "clock_timestamp()"
    for_update = "FOR UPDATE"
    skip_locked = "FOR UPDATE OF t SKIP LOCKED"

    def time_text(self, moment: dt.datetime) -> str:
        return moment.isoformat(" ", "microseconds")

    def time_parameter(self, moment: dt.datetime) -> dt.datetime:
        return moment  # asyncpg does not accept text

    def has_id_in(self, column: sa.ColumnElement[int], parameter: str) -> sa.ColumnElement[bool]:
        # One parameter is faster to parse and to plan.
        return column == sa.any_(sa.cast(sa.bindparam(parameter), sa.ARRAY(sa.BigInteger)))

    def indexed(self, index: str) -> str:
        return "{table} AS t"

    def batch(self, table: sa.Table, columns: str) -> str:
        definitions = typed(table, columns, "{0} {1}", dialect_named("postgresql"))
        return f"json_to_recordset(CAST(:batch AS json)) AS b ({definitions})"

    def join(self, batch: str, by: str, index: str = "") -> str:
        return f"{batch} JOIN {self.indexed(index)} ON {_probed(by)}"

    def insert(self, table: sa.Table, columns: str, changes: str) -> str:
        return (
            f"INSERT INTO {{table}} AS t ({listed(columns)}) "
            f"SELECT * FROM {self.batch(table, columns)} {on_conflict(table, changes)}"
        )

    def update(self, table: sa.Table, columns: str) -> str:
        key = key_columns(table)
        return (
            f"UPDATE {{table}} AS t SET {listed(columns, '{0} = b.{0}')} "
            f"FROM {self.batch(table, f'{key} {columns}')} WHERE {_probed(key)}"
        )

    def delete(self, table: sa.Table, by: str, *, row_by_row: bool) -> str:
        if row_by_row:
            return f"DELETE FROM {{table}} WHERE {bound(by)}"
        return f"DELETE FROM {{table}} AS t USING {self.batch(table, by)} WHERE {_probed(by)}"


def _probed(columns: str) -> str:
    """Return a join condition with which PostgreSQL looks up each row of the batch.

    The planner expects 100 rows in any batch. The NULLIF reduces that estimate to one, and ANY
    rules out hash and merge joins, which read the whole table or index.
    """
    first, *others = columns.split()
    conditions = [f"t.{first} = ANY (ARRAY[b.{first}])", f"NULLIF(b.{first}, b.{first}) IS NULL"]
    return " AND ".join(conditions + [joined(name) for name in others])
