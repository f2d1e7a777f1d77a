"""Checks that a writer inserts into the very table that its store reads.

One ``Table`` can name a different table on each connection: through ``schema_translate_map``,
which SQLAlchemy knows, or through ``search_path`` and ``USE``, which only the server knows.
"""

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.dialects.sql import schema_of

_SCHEMA_ON_POSTGRESQL = sa.text("""
SELECT n.nspname FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE c.oid = to_regclass(quote_ident(:name))
""")
_SCHEMA_ON_MYSQL = sa.text("SELECT DATABASE()")


@attrs.frozen(eq=False)
class TableLocation:
    """The table that a store reads.

    Attributes:
        engine: The store's engine.
        table: The store's table.
    """

    engine: sa.Engine
    table: sa.Table
    _verified: set[tuple[str | None, str | None]] = attrs.field(factory=set, init=False)

    def check_translation(self, connection: sa.Connection) -> None:
        """Check a writer's ``schema_translate_map``, before the INSERT.

        Raises:
            UnitOfWorkError: The connection would write to another table.
        """
        if schema_of(self.table, connection) != schema_of(self.table, self.engine):
            self._verify(connection, None)

    def check_default_schema(self, connection: sa.Connection, default_schema: str | None) -> None:
        """Check the default schema that the server reported with the INSERT.

        Raises:
            UnitOfWorkError: The connection wrote to another table; roll back.
        """
        if default_schema is None or schema_of(self.table, connection) is not None:
            return
        # An engine that has not connected yet has no default_schema_name.
        initial = getattr(self.engine.dialect, "default_schema_name", None)
        if default_schema != (schema_of(self.table, self.engine) or initial):
            self._verify(connection, default_schema)

    def _verify(self, connection: sa.Connection, default_schema: str | None) -> None:
        context = schema_of(self.table, connection), default_schema
        if context in self._verified:
            return
        written, read = self._resolve(connection), self._resolve_for_store()
        if written != read:
            name = self.table.name
            source = f"reads {read}.{name}" if read else f"finds no table {name}"
            raise UnitOfWorkError(
                f"this connection writes events to {written or '<default schema>'}.{name}, but "
                f"the outbox store {source}, so they would never be sent. Give the store's engine "
                "the same schema_translate_map or default schema as the writer, or share one "
                "outbox by naming its schema: outbox_table(metadata, schema=...)"
            )
        self._verified.add(context)

    def _resolve_for_store(self) -> str | None:
        if (schema := schema_of(self.table, self.engine)) is not None:
            return schema
        # A pool of its own: the writer may hold the last connection of the engine's pool, and
        # pooled connections keep the default schema that their last user has set.
        pool = self.engine.pool.recreate()
        try:
            with sa.Connection(self.engine, pool.connect()) as connection:
                return self._resolve(connection)
        except self.engine.dialect.loaded_dbapi.Error as error:
            raise sa.exc.OperationalError(None, None, error) from error
        finally:
            pool.dispose()

    def _resolve(self, connection: sa.Connection) -> str | None:
        schema = schema_of(self.table, connection)
        if schema is not None or connection.dialect.name == "sqlite":
            return schema or "main"
        if connection.dialect.name == "postgresql":
            schema = connection.scalar(_SCHEMA_ON_POSTGRESQL, {"name": self.table.name})
        else:
            schema = connection.scalar(_SCHEMA_ON_MYSQL)
        return None if schema is None else str(schema)
