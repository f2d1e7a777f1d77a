"""SQLite's pieces of SQL."""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.syntax import (
    ISyntax,
    bound,
    joined,
    key_columns,
    listed,
    on_conflict,
)


class SqliteSyntax(ISyntax):
    """The SQL syntax of SQLite.

    A write runs once for each row, since that takes no round trip. There are no row locks.
    """

    now = "(strftime('%Y-%m-%d %H:%M:%f', 'now') || '000')"
    for_update = ""
    skip_locked = ""

    def byte_length(self, text: str) -> str:
        return f"length(CAST({text} AS BLOB))"

    def seconds_before(self, time: str, seconds: int) -> str:
        # The function would round the fraction of a second.
        return f"datetime(substr({time}, 1, 19), '-{seconds} seconds') || substr({time}, 20)"

    def indexed(self, index: str) -> str:
        return f"{{table}} AS t INDEXED BY {index}" if index else "{table} AS t"

    def batch(self, table: sa.Table, columns: str) -> str:
        values = listed(columns, "json_extract(value, '$.{0}') {0}")
        return f"(SELECT {values} FROM json_each(:batch)) AS b"

    def join(self, batch: str, by: str, index: str = "") -> str:
        return f"{batch} CROSS JOIN {self.indexed(index)} ON {joined(by)}"

    def insert(self, table: sa.Table, columns: str, changes: str) -> str:
        return (
            f"INSERT INTO {{table}} AS t ({listed(columns)}) "
            f"VALUES ({listed(columns, ':{0}')}) {on_conflict(table, changes)}"
        )

    def update(self, table: sa.Table, columns: str) -> str:
        assignments = listed(columns, "{0} = :{0}")
        return f"UPDATE {{table}} SET {assignments} WHERE {bound(key_columns(table))}"

    def delete(self, table: sa.Table, by: str, *, row_by_row: bool) -> str:
        return f"DELETE FROM {{table}} WHERE {bound(by)}"
