"""The pieces of SQL from which ``TableSql`` and ``BatchSql`` build statements.

In a statement, ``{table}`` is the table and ``t`` its alias. A batch of rows is one JSON parameter,
``:batch``, with the alias ``b``. Lists of columns are separated by spaces.
"""

import datetime as dt
from abc import abstractmethod
from typing import Protocol

import sqlalchemy as sa


class ISyntax(Protocol):
    """How one database spells what the others spell differently.

    Attributes:
        now: The current time in UTC, not the start of the transaction, which may have waited.
        for_update: Locks the selected rows, if the database has row locks.
        skip_locked: Locks the selected rows of ``t``, and leaves out those that are locked.
    """

    now: str
    for_update: str
    skip_locked: str

    def time_text(self, moment: dt.datetime) -> str:
        """Format a UTC time as a value of a batch."""
        return moment.isoformat(" ", "microseconds").removesuffix("+00:00")

    def time_parameter(self, moment: dt.datetime) -> dt.datetime | str:
        """Return a UTC time as a parameter of a ``Sql``."""
        return self.time_text(moment)

    def byte_length(self, text: str) -> str:
        """Return the expression for the size of a text in bytes."""
        return f"octet_length({text})"

    def has_id_in(self, column: sa.ColumnElement[int], parameter: str) -> sa.ColumnElement[bool]:
        """Return the condition that a column is in the list that a parameter holds."""
        return column.in_(sa.bindparam(parameter))

    def seconds_before(self, time: str, seconds: int) -> str:
        """Return the expression for an earlier time."""
        return f"{time} - INTERVAL '{seconds}' SECOND"

    @abstractmethod
    def indexed(self, index: str) -> str:
        """Return the table with its alias, read by an index, or by the primary key if empty."""

    @abstractmethod
    def batch(self, table: sa.Table, columns: str) -> str:
        """Return the batch as a table whose columns have the types of those in ``table``."""

    @abstractmethod
    def join(self, batch: str, by: str, index: str = "") -> str:
        """Join the table to a batch. Any plan but a lookup for each row would lock too much."""

    @abstractmethod
    def insert(self, table: sa.Table, columns: str, changes: str) -> str:
        """Insert rows in order.

        If a key exists, lock its row and apply ``changes``, which are assignments that refer to the
        rows ``{old}`` and ``{new}``. Without changes, fail. Like ``update`` and ``delete``, the
        statement takes either ``:batch``, or the columns of one row as parameters.
        """

    @abstractmethod
    def update(self, table: sa.Table, columns: str) -> str:
        """Set columns by the primary key."""

    @abstractmethod
    def delete(self, table: sa.Table, by: str, *, row_by_row: bool) -> str:
        """Delete rows by the first columns of the primary key; see ``BatchSql.delete``."""


def key_columns(table: sa.Table) -> str:
    """Return the columns of the primary key."""
    return " ".join(table.primary_key.columns.keys())


def listed(columns: str, form: str = "{0}", separator: str = ", ") -> str:
    """Repeat ``form`` for each column, whose name replaces ``{0}``."""
    return separator.join(map(form.format, columns.split()))


def typed(table: sa.Table, columns: str, form: str, dialect: sa.Dialect) -> str:
    """Like ``listed``, and the column's type replaces ``{1}``."""
    types = {name: table.c[name].type.compile(dialect) for name in columns.split()}
    return ", ".join(form.format(*definition) for definition in types.items())


def joined(columns: str) -> str:
    """Return the condition that the table and the batch are equal in these columns."""
    return listed(columns, "t.{0} = b.{0}", " AND ")


def bound(columns: str) -> str:
    """Return the condition that the columns equal the parameters with their names."""
    return listed(columns, "{0} = :{0}", " AND ")


def on_conflict(table: sa.Table, changes: str) -> str:
    """Return the ON CONFLICT clause that applies the changes of ``ISyntax.insert``, if any."""
    if not changes:
        return ""
    assignments = changes.format(old="t", new="excluded")
    return f"ON CONFLICT ({listed(key_columns(table))}) DO UPDATE SET {assignments}"
