"""A PostgreSQL statement that gets a new plan when its tables grow or shrink.

The server keeps the plan of a prepared statement until the next ANALYZE. A plan for an empty queue
table would scan the backlog that a burst has added since. So the statement does nothing if the
sizes have changed, and is repeated with another text. Unlike planner settings, this needs neither a
transaction nor session state, which a pooler would pass to other clients.
"""

import re
import secrets
from collections.abc import Mapping
from typing import NamedTuple, cast

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, as_dicts

# `sizes` has one digit for each table's size in KiB. Above the last bound, plans no longer change.
_STATEMENT = """
WITH tables AS MATERIALIZED (
    SELECT string_agg(CAST(width_bucket(
        pg_relation_size(CAST(CAST(name AS text) AS regclass)) / 1024,
        CAST(ARRAY[32, 128, 512, 4096] AS bigint[])) AS text), '') AS sizes
    FROM unnest(ARRAY[{table_names}]) AS name
), {ctes}
SELECT tables.sizes, result.* FROM tables LEFT JOIN result ON true
"""
_HAS_CURRENT_PLAN = "(SELECT sizes FROM tables) = CAST(:sizes AS text)"
_TABLE_NAME = "pg_typeof(CAST(NULL AS {table}))"
_SPACED_PUNCTUATION = re.compile(r" ?([(),=<>+]) ?")


class _Plan(NamedTuple):
    sizes: str
    sql: Sql


class ReplannedSql[RowT: Mapping[str, object]]:
    """A statement with writing CTEs. Thread-safe.

    Args:
        ctes: The CTEs, of which the last is ``result``. They must neither write nor probe a table
            unless ``{has_current_plan}`` is true. Spaces are removed, even from string literals.
        tables: The tables, by their placeholder.
    """

    def __init__(self, ctes: str, tables: Mapping[str, sa.Table]) -> None:
        self._tables = {name: table for name, table in tables.items() if name in ctes}
        text = _STATEMENT.format(
            table_names=", ".join(_TABLE_NAME.format(table=name) for name in self._tables),
            ctes=ctes.replace("{has_current_plan}", _HAS_CURRENT_PLAN),
        )
        # psycopg parses a statement on every call if it has more than 4096 bytes.
        self._text = _SPACED_PUNCTUATION.sub(r"\1", " ".join(text.split()))
        self._plan = self._new_plan("0" * len(self._tables))

    def fetch(self, connection: sa.Connection, parameters: Mapping[str, object]) -> list[RowT]:
        """Return the rows of ``result``, or one row of NULLs if it has none."""
        while True:
            plan = self._plan
            rows = as_dicts(plan.sql.execute(connection, {"sizes": plan.sizes, **parameters}))
            if rows[0]["sizes"] == plan.sizes:
                return cast("list[RowT]", rows)
            self._plan = self._new_plan(rows[0]["sizes"])

    def _new_plan(self, sizes: str) -> _Plan:
        # Never an earlier text, which the server may have planned again for other sizes.
        text = f"{self._text} /* plan {secrets.token_hex(4)} */"
        return _Plan(sizes, Sql(text, other_tables=self._tables))
