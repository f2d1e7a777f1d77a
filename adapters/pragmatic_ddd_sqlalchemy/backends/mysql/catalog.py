"""Reads the catalog of MySQL and MariaDB."""

from collections.abc import Iterator
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd_sqlalchemy.backends.interfaces.catalog import (
    AnyType,
    ICatalog,
    same_expression,
)
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import (
    GENERATED,
    GENERATED_KEYS,
    index_name,
)

_MICROSECONDS = 6
# Their JSON_TABLE turns a JSON null into the text 'null', so a new queue looks claimed.
_WITHOUT_DELIVERIES = ((8, 0, 19), (8, 0, 20))
# Without the aliases, MySQL returns the column names in upper case.
_COLUMNS = sa.text("""
SELECT column_name AS name, collation_name AS collation,
    generation_expression AS expression, extra AS extra,
    (SELECT t.engine FROM information_schema.tables AS t
    WHERE t.table_schema = COALESCE(:schema, DATABASE()) AND t.table_name = :name) AS table_engine
FROM information_schema.columns
WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :name
""")
_INDEX_NAMES = """
SELECT table_name, index_name FROM information_schema.statistics
WHERE table_schema = COALESCE(:schema, DATABASE()) AND seq_in_index = 1
"""


class MySqlCatalog(ICatalog):
    """Finds and validates the library's tables on MySQL and MariaDB.

    The outbox has indexes on generated columns, and every table needs InnoDB.
    """

    min_server_version = "MySQL 8.0.19 or MariaDB 10.6 (SKIP LOCKED, JSON_TABLE)"
    index_names = _INDEX_NAMES

    def supports(self, dialect: sa.Dialect) -> bool:
        oldest = (10, 6) if is_mariadb(dialect) else (8, 0, 19)
        return (dialect.server_version_info or ()) >= oldest

    def delivery_problems(self, dialect: sa.Dialect) -> Iterator[Problem]:
        version = (dialect.server_version_info or ())[:3]
        if version in _WITHOUT_DELIVERIES:
            yield Problem(
                "subscribers, including those of jobs and cron, require MySQL 8.0.21 or "
                f"newer, got {'.'.join(map(str, version))}, on which they would never run",
                "upgrade the server",
            )

    def schema_in_use(self, connection: sa.Connection, table_name: str) -> str | None:
        schema = connection.scalar(sa.text("SELECT DATABASE()"))
        return None if schema is None else str(schema)

    def outbox_problems(
        self, connection: sa.Connection, table: sa.Table, indexes: list[Any]
    ) -> Iterator[str]:
        yield from _generated_index_problems(table, indexes)
        yield from _table_problems(connection, table)

    def storage_problems(self, connection: sa.Connection, table: sa.Table) -> Iterator[str]:
        return _storage_problems(table, _live_columns(connection, table))

    def is_exact_time(self, live: AnyType) -> bool:
        return isinstance(live, mysql.DATETIME) and live.fsp == _MICROSECONDS

    def is_unbounded_text(self, live: AnyType) -> bool:
        return isinstance(live, mysql.LONGTEXT)


def is_mariadb(dialect: sa.Dialect) -> bool:
    """Return whether the connected server is MariaDB."""
    return bool(getattr(dialect, "is_mariadb", False))


def _generated_index_problems(table: sa.Table, indexes: list[Any]) -> Iterator[str]:
    live = {index["name"]: tuple(index["column_names"]) for index in indexes}
    by_value = {"ended": ("sent_at",), "message_id": ("message_id",)}
    for suffix, columns in {**GENERATED_KEYS, **by_value}.items():
        name = index_name(table, suffix)
        if live.get(name) != columns:
            yield f"missing index {name} on ({', '.join(columns)})"


def _live_columns(connection: sa.Connection, table: sa.Table) -> dict[str, sa.Row[Any]]:
    rows = connection.execute(_COLUMNS, {"schema": table.schema, "name": table.name})
    return {row.name: row for row in rows}


def _table_problems(connection: sa.Connection, table: sa.Table) -> Iterator[str]:
    columns = _live_columns(connection, table)
    yield from _storage_problems(table, columns)
    for name, (kind, value) in GENERATED.items():
        live = columns.get(name)
        is_stored = live is not None and "STORED" in str(live.extra).upper()
        if live is None or not is_stored or not same_expression(str(live.expression), value):
            yield f"column {name} must be {kind} GENERATED ALWAYS AS ({value}) STORED"


def _storage_problems(table: sa.Table, columns: dict[str, sa.Row[Any]]) -> Iterator[str]:
    for engine in {column.table_engine for column in columns.values()} - {"InnoDB"}:
        yield f"the table must use InnoDB, not {engine}: the outbox requires transactions"
    for column in columns.values():
        if column.name in table.columns and column.collation is not None:
            yield from _collation_problems(column.name, str(column.collation))


def _collation_problems(name: str, collation: str) -> Iterator[str]:
    if not (collation.startswith("utf8mb4_") and collation.endswith("_bin")):
        yield (
            f"column {name} must use utf8mb4 with a binary collation such as utf8mb4_bin, not "
            f"{collation}"
        )
