"""SQLite's parts of an operator's queries."""

from typing import Any

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.operations import IOperationsSql
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import BLOCKING, UNSENT


class SqliteOperationsSql(IOperationsSql):
    """The SQL for an operator's queries on SQLite.

    The queries for blocked aggregates name their partial indexes.
    """

    blocking_rows = f"INDEXED BY {{hindered}} WHERE {BLOCKING}"
    unsent_rows = f"INDEXED BY {{unsent}} WHERE {UNSENT}"

    def byte_length(self, column: sa.ColumnElement[Any]) -> sa.ColumnElement[int]:
        return sa.func.length(sa.cast(column, sa.LargeBinary))
