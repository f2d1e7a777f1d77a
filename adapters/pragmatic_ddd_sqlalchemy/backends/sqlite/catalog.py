"""Reads SQLite's catalog."""

from collections.abc import Iterator
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.catalog import (
    ICatalog,
    partial_index_problems,
)

_TABLE = sa.text("SELECT sql FROM sqlite_master WHERE type = 'table' AND name = :name")
_INDEX_NAMES = "SELECT tbl_name, name FROM sqlite_master WHERE type = 'index' AND :schema IS NULL"


class SqliteCatalog(ICatalog):
    """Finds and validates the library's tables on SQLite, where any column holds any value."""

    min_server_version = "SQLite 3.35 (UPDATE … FROM … RETURNING)"
    index_names = _INDEX_NAMES
    enforces_types = False

    def supports(self, dialect: sa.Dialect) -> bool:
        return (dialect.server_version_info or ()) >= (3, 35)

    def schema_in_use(self, connection: sa.Connection, table_name: str) -> str | None:
        return "main"

    def outbox_problems(
        self, connection: sa.Connection, table: sa.Table, indexes: list[Any]
    ) -> Iterator[str]:
        # The statements name their index, because the planner would pick a larger one.
        yield from partial_index_problems(table, indexes, "sqlite_where", by_name=True)
        sql = str(connection.execute(_TABLE, {"name": table.name}).scalar())
        if "AUTOINCREMENT" not in sql.upper():
            yield "id must be INTEGER PRIMARY KEY AUTOINCREMENT, so that ids are never reused"
