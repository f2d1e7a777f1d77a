"""Identifies and empties the tables of a read model on SQLite."""

from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.read_models import IReadModelSql, delete_between

_CATALOG_NAME = """
SELECT name FROM sqlite_master
WHERE type = 'table' AND name = :name COLLATE NOCASE AND :schema IS NULL
"""
_REFERRING_TABLES = """
SELECT t.name FROM sqlite_master AS t, pragma_foreign_key_list(t.name) AS k
WHERE t.type = 'table' AND k."table" = :name COLLATE NOCASE AND :schema IS NULL
"""


class SqliteReadModelSql(IReadModelSql):
    """The SQL that finds and empties a read model's tables on SQLite.

    Foreign keys are deferred while the tables are emptied.
    """

    catalog_name = _CATALOG_NAME
    referring_tables = _REFERRING_TABLES

    def delete_together(self, deletes: Sequence[sa.Delete], connection: sa.Connection) -> None:
        restore = "PRAGMA defer_foreign_keys = OFF"
        delete_between("PRAGMA defer_foreign_keys = ON", deletes, restore, connection)
