"""The parts of an operator's queries that depend on the database's indexes and types."""

import datetime as dt
from typing import Any, Protocol

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import BLOCKING, UNSENT


class IOperationsSql(Protocol):
    """The SQL that keeps an operator's status, search or rename from scanning finished rows.

    The defaults suit a database whose planner finds a partial index by its predicate.

    Attributes:
        is_blocking: The condition of the outbox's index ``hindered``.
        blocking_rows: Follows the outbox in a FROM clause, and selects the rows of that index.
            ``{hindered}`` is the index's name.
        unsent_rows: The same for the index ``unsent``.
    """

    is_blocking: str = BLOCKING
    blocking_rows: str = f"WHERE {BLOCKING}"
    unsent_rows: str = f"WHERE {UNSENT}"

    def by_outbox_index[SelectT: sa.Select[*tuple[Any, ...]]](
        self, query: SelectT, table: sa.Table, suffix: str, dialect: sa.Dialect
    ) -> SelectT:
        """Make a query read by the outbox's index with this suffix, which has all its rows."""
        return query

    def prefer_indexes(self, connection: sa.Connection) -> None:
        """Make the rest of the transaction read by index, whatever the statistics say."""
        return

    def comparable_time(self, moment: dt.datetime) -> dt.datetime:
        """Return a UTC time in the form that the library's columns hold."""
        return moment.replace(tzinfo=None)

    def byte_length(self, column: sa.ColumnElement[Any]) -> sa.ColumnElement[int]:
        """Return the size of a text column in bytes."""
        return sa.func.octet_length(column)
