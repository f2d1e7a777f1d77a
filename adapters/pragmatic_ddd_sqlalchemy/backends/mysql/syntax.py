"""The pieces of SQL of MySQL and MariaDB."""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.syntax import (
    ISyntax,
    joined,
    key_columns,
    listed,
    typed,
)
from pragmatic_ddd_sqlalchemy.tables import dialect_named


class MySqlSyntax(ISyntax):
    """The SQL syntax of MySQL and MariaDB.

    Every statement reads its batch first, and names the index for the table.
    """

    now = "UTC_TIMESTAMP(6)"
    for_update = "FOR UPDATE"
    # MySQL cannot lock a JSON_TABLE and needs OF. MariaDB lacks OF and ignores this comment.
    skip_locked = "FOR UPDATE /*!80001 OF t */ SKIP LOCKED"

    def indexed(self, index: str) -> str:
        return f"{{table}} AS t FORCE INDEX ({index or 'PRIMARY'})"

    def batch(self, table: sa.Table, columns: str) -> str:
        definitions = typed(table, columns, "{0} {1} PATH '$.{0}'", dialect_named("mysql"))
        return f"JSON_TABLE(:batch, '$[*]' COLUMNS ({definitions})) AS b"

    def join(self, batch: str, by: str, index: str = "") -> str:
        return f"{batch} STRAIGHT_JOIN {self.indexed(index)} ON {joined(by)}"

    def insert(self, table: sa.Table, columns: str, changes: str) -> str:
        insert = f"INSERT INTO {{table}} ({listed(columns)})"
        if not changes:  # the drivers combine plain rows, and would escape a payload in JSON twice
            return f"{insert} VALUES ({listed(columns, ':{0}')}) "
        # Not VALUES(), for which MySQL sends a deprecation warning.
        assignments = changes.format(old="{table}", new="b")
        rows = self.batch(table, columns)
        return f"{insert} SELECT * FROM {rows} ON DUPLICATE KEY UPDATE {assignments}"

    def update(self, table: sa.Table, columns: str) -> str:
        key = key_columns(table)
        rows = self.join(self.batch(table, f"{key} {columns}"), key)
        return f"UPDATE {rows} SET {listed(columns, 't.{0} = b.{0}')}"

    def delete(self, table: sa.Table, by: str, *, row_by_row: bool) -> str:
        return f"DELETE t FROM {self.join(self.batch(table, by), by)}"
