"""Identifies and empties the tables of a read model on MySQL and MariaDB."""

from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.read_models import IReadModelSql, delete_between

_CATALOG_NAME = """
SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.tables
WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :name
"""
_REFERRING_TABLES = """
SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.key_column_usage
WHERE referenced_table_schema = COALESCE(:schema, DATABASE()) AND referenced_table_name = :name
"""


class MySqlReadModelSql(IReadModelSql):
    """The SQL that finds and empties a read model's tables on MySQL and MariaDB.

    The session does not check foreign keys while the tables are emptied.
    """

    catalog_name = _CATALOG_NAME
    referring_tables = _REFERRING_TABLES

    def delete_together(self, deletes: Sequence[sa.Delete], connection: sa.Connection) -> None:
        previous = connection.exec_driver_sql("SELECT @@foreign_key_checks").scalar_one()
        restore = f"SET foreign_key_checks = {previous}"
        delete_between("SET foreign_key_checks = 0", deletes, restore, connection)

    def id_increment(self, connection: sa.Connection) -> int:
        return int(connection.exec_driver_sql("SELECT @@auto_increment_increment").scalar_one())
