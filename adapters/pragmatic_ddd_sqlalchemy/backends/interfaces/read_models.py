"""What a database does to identify and empty the tables of a read model."""

import contextlib
from abc import abstractmethod
from collections.abc import Sequence
from typing import Protocol

import sqlalchemy as sa


class IReadModelSql(Protocol):
    """The SQL that finds a read model's tables, and empties tables that refer to each other.

    Both queries take ``:schema``, which may be NULL, and ``:name``. They spell a table's name as
    the catalog does, so that equal names mean the same table.

    Attributes:
        catalog_name: The query for that table's name.
        referring_tables: The query for the tables that have a foreign key to it.
    """

    catalog_name: str
    referring_tables: str

    def find_schema(self, table_name: str, connection: sa.Connection) -> str | None:
        """Return the schema of an unqualified table, if it can differ from the default schema."""
        return None

    @abstractmethod
    def delete_together(self, deletes: Sequence[sa.Delete], connection: sa.Connection) -> None:
        """Execute deletes so that the foreign keys between their tables reject none of them."""

    def rejecting_hidden_rows(
        self, connection: sa.Connection
    ) -> contextlib.AbstractContextManager[None]:
        """Make statements fail instead of leaving out the rows that a security policy hides."""
        return contextlib.nullcontext()

    def writers_of(self, table: sa.Table, connection: sa.Connection) -> set[str]:
        """Identify the open transactions that write to a table, if the database lists them."""
        return set()

    def id_increment(self, connection: sa.Connection) -> int:
        """Return the difference between two consecutive ids that the database generates."""
        return 1


def delete_between(
    suspend: str, deletes: Sequence[sa.Delete], restore: str, connection: sa.Connection
) -> None:
    """Execute deletes between the statements that suspend and restore foreign key checks."""
    try:
        connection.exec_driver_sql(suspend)
        for delete in deletes:
            connection.execute(delete)
    finally:
        if not connection.invalidated:
            connection.exec_driver_sql(restore)
