"""What SQLite does to the application's own tables when a row is deleted."""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.user_tables import IncomingKey, IUserTables

_DELETE_ACTION = sa.text("""
    SELECT on_delete FROM pragma_foreign_key_list(:table, :schema), pragma_foreign_keys
    WHERE foreign_keys AND "from" = :column COLLATE NOCASE AND "table" = :referred COLLATE NOCASE
""")
_UNIQUE_KEYS = sa.text("""
    SELECT count(*) FROM pragma_index_list(:table, :schema) WHERE "unique" AND origin <> 'pk'
""")


class SqliteUserTables(IUserTables):
    """Finds the foreign keys to an application's table on SQLite.

    SQLite ignores them by default. Reflection misses the action in a column's definition.
    """

    def delete_action(self, connection: sa.Connection, key: sa.ForeignKeyConstraint) -> str | None:
        action = _action(connection, key.table.name, key.columns[0].name, key.referred_table)
        is_deferred = (key.initially or "").upper() == "DEFERRED"  # no pragma shows this
        return None if is_deferred and action == "NO ACTION" else action

    def incoming_keys(self, connection: sa.Connection, table: sa.Table) -> list[IncomingKey]:
        return [
            key._replace(action=action)
            for key in super().incoming_keys(connection, table)
            if (action := _action(connection, key.table, key.columns[0], table))
        ]

    def count_unique_keys(self, connection: sa.Connection, table: sa.Table) -> int:
        names = {"table": table.name, "schema": connection.schema_for_object(table)}
        return int(connection.execute(_UNIQUE_KEYS, names).scalar_one())


def _action(connection: sa.Connection, table: str, column: str, referred: sa.Table) -> str | None:
    schema = connection.schema_for_object(referred)  # a key cannot refer to another schema
    names = {"schema": schema, "table": table, "column": column, "referred": referred.name}
    action: str | None = connection.scalar(_DELETE_ACTION, names)
    return action
