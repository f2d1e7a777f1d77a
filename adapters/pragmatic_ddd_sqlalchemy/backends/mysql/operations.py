"""The parts of an operator's queries on MySQL and MariaDB."""

from typing import Any

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.operations import IOperationsSql
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import GENERATED, index_name


class MySqlOperationsSql(IOperationsSql):
    """The SQL for an operator's queries on MySQL and MariaDB.

    Generated columns take the place of partial indexes, and each query names its index.
    """

    is_blocking = "hindered = 1"
    blocking_rows = "FORCE INDEX ({hindered}) WHERE hindered = 1"
    unsent_rows = "FORCE INDEX ({unsent}) WHERE unsent = 1"

    def by_outbox_index[SelectT: sa.Select[*tuple[Any, ...]]](
        self, query: SelectT, table: sa.Table, suffix: str, dialect: sa.Dialect
    ) -> SelectT:
        # For ORDER BY id, the optimizer would scan the primary key, including the SENT rows.
        index = dialect.identifier_preparer.quote(index_name(table, suffix))
        query = query.with_hint(table, f"FORCE INDEX ({index})".replace("%", "%%"))
        return query.where(sa.text(f"{suffix} = 1")) if suffix in GENERATED else query
