"""What a database does to the application's own tables when a row is deleted."""

import contextlib
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

import sqlalchemy as sa


class IncomingKey(NamedTuple):
    """A foreign key as the database has it.

    Attributes:
        schema: The schema of the referring table, if it differs from that of the referred one.
        table: The referring table.
        columns: Its columns.
        action: The ``ON DELETE`` action, in upper case.
        hides_rows: Whether row-level security applies to this user's reads of that table.
    """

    schema: str | None
    table: str
    columns: Sequence[str]
    action: str
    hides_rows: bool = False


class IUserTables(Protocol):
    """Reads the keys and column types that matter when one of the application's rows is deleted.

    The defaults use SQLAlchemy's reflection, and also apply to unsupported databases.
    """

    def delete_action(self, connection: sa.Connection, key: sa.ForeignKeyConstraint) -> str | None:
        """Return a key's ``ON DELETE`` action, or ``None`` if a DELETE does not check the key."""
        names = [column.name.lower() for column in key.columns]
        schema = connection.schema_for_object(key.table)
        for reflected in sa.inspect(connection).get_foreign_keys(key.table.name, schema):
            if [name.lower() for name in reflected["constrained_columns"]] == names:
                options = reflected.get("options", {})
                default = None if options.get("initially") == "DEFERRED" else "NO ACTION"
                return str(options["ondelete"]).upper() if "ondelete" in options else default
        return None

    def incoming_keys(self, connection: sa.Connection, table: sa.Table) -> list[IncomingKey]:
        """Return the keys that refer to a table, at least those in its own schema."""
        by_table = sa.inspect(connection).get_multi_foreign_keys(
            connection.schema_for_object(table)
        )
        return [
            IncomingKey(
                schema=None,
                table=name,
                columns=key["constrained_columns"],
                action=key.get("options", {}).get("ondelete", "NO ACTION").upper(),
            )
            for (_, name), keys in by_table.items()
            for key in keys
            if key["referred_table"] == table.name
        ]

    def count_unique_keys(self, connection: sa.Connection, table: sa.Table) -> int:
        """Return how many indexes can reject a row because of another, without the primary key."""
        indexes = sa.inspect(connection).get_indexes(
            table.name, connection.schema_for_object(table)
        )
        # PostgreSQL's exclusion constraints have an index that is not unique.
        return sum(index["unique"] or "duplicates_constraint" in index for index in indexes)

    def surviving_errors(self, connection: sa.Connection) -> contextlib.AbstractContextManager[Any]:
        """Return a context in which a rejected query leaves the transaction usable."""
        return contextlib.nullcontext()

    def exact_type(self, stored: sa.types.TypeEngine[Any]) -> sa.types.TypeEngine[Any]:
        """Return a type with which a value is read and written back unchanged."""
        return type(stored)(none_as_null=True) if isinstance(stored, sa.JSON) else stored
