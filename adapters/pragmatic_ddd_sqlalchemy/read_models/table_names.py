"""Decides whether two definitions refer to the same table."""

from collections.abc import Mapping
from typing import Any, NamedTuple, Self

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.selection import backend_of


class TableName(NamedTuple):
    """A table's name as it appears in SQL."""

    schema: str | None
    name: str

    @classmethod
    def of(cls, table: sa.TableClause, execution_options: Mapping[str, Any]) -> Self:
        """Apply ``schema_translate_map``, which does not affect a lightweight ``table()``."""
        schema = table.schema
        translations = execution_options.get("schema_translate_map")
        if translations and isinstance(table, sa.Table):
            schema = translations.get(schema, schema)
        return cls(schema or None, table.name)

    def matches(self, other: Self, bind: sa.Engine | sa.Connection) -> bool:
        """Return whether both are the same table. Only a connection resolves an omitted schema."""
        if self == other:
            return True
        if self.name != other.name or not isinstance(bind, sa.Connection):
            return False
        return self._resolved_schema(bind) == other._resolved_schema(bind)

    def _resolved_schema(self, connection: sa.Connection) -> str | None:
        schema = self.schema
        if schema is None:
            schema = backend_of(connection.dialect).read_models.find_schema(self.name, connection)
        return schema or connection.dialect.default_schema_name

    def __str__(self) -> str:
        return f"{self.schema}.{self.name}" if self.schema else self.name
