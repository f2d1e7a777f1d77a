"""What the stores and the start-up validation read from a database's catalog."""

import re
from abc import abstractmethod
from collections.abc import Collection, Iterator
from typing import Any, Protocol

import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import (
    BLOCKING,
    DUE,
    FAILED,
    UNSENT,
    index_name,
)

AnyType = sa.types.TypeEngine[Any]
_NORMALIZATIONS = (
    (re.compile(r"::(character varying|\w+)(\[\])?"), ""),
    (re.compile(r"\b_utf8mb[34]\b|\\"), ""),
    (re.compile(r"= any\s*\(+array"), "in"),
    (re.compile(r"<> all\s*\(+array"), "not in"),
    (re.compile(r"!="), "<>"),
    (re.compile(r"""[\s()`"\[\]]"""), ""),
)
_BY_AGGREGATE = ("aggregate_type", "aggregate_id", "id")
_PARTIAL_INDEXES: dict[str, tuple[tuple[str, ...], str]] = {
    "due": (("due_at", "id"), DUE),
    "unsent": (_BY_AGGREGATE, UNSENT),
    "hindered": (_BY_AGGREGATE, BLOCKING),
    "failed": (("id",), FAILED),
    "ended": (("sent_at",), "sent_at IS NOT NULL"),
}


class ICatalog(Protocol):
    """Finds and validates the library's tables in a database's catalog.

    Each problem is a sentence for an ``OutboxSchemaError``.

    Attributes:
        min_server_version: The minimum server version, for error messages.
        index_names: Selects the table and the name of each index in the schema of table ``:name``.
        enforces_types: Whether a column's type can truncate or round its values.
    """

    min_server_version: str
    index_names: str
    enforces_types: bool = True

    @abstractmethod
    def supports(self, dialect: sa.Dialect) -> bool:
        """Return whether the connected server is new enough for the library's SQL."""

    def delivery_problems(self, dialect: sa.Dialect) -> Iterator[Problem]:
        """Check that the connected server, which supports the outbox, can also store deliveries."""
        return iter(())

    @abstractmethod
    def schema_in_use(self, connection: sa.Connection, table_name: str) -> str | None:
        """Return the schema in which this connection finds a table that names none."""

    @abstractmethod
    def outbox_problems(
        self, connection: sa.Connection, table: sa.Table, indexes: list[Any]
    ) -> Iterator[str]:
        """Check the outbox's reflected indexes, its ids and its storage."""

    def storage_problems(self, connection: sa.Connection, table: sa.Table) -> Iterator[str]:
        """Check the storage of any other table of the library."""
        return iter(())

    def encoding_problems(self, connection: sa.Connection) -> Iterator[str]:
        """Check that the database can store all of Unicode, if its columns do not decide that."""
        return iter(())

    def is_exact_time(self, live: AnyType) -> bool:
        """Return whether a reflected type keeps an instant with its microseconds."""
        return isinstance(live, sa.DateTime) and live.timezone

    def is_unbounded_text(self, live: AnyType) -> bool:
        """Return whether a reflected type holds a text of any length."""
        return isinstance(live, sa.String) and live.length is None

    def invalid_indexes(self, table: sa.Table, connection: sa.Connection) -> Collection[str]:
        """Return the names of the indexes that are reflected, although queries cannot use them."""
        return ()

    def hidden_rows(self, table: sa.Table, connection: sa.Connection) -> Problem | None:
        """Describe a table's row-level security, unless this role reaches all of its rows.

        A hidden row causes no error: a relay finds nothing to send, and reports an empty backlog.
        """
        return None

    def lagging_sequence(self, table: sa.Table, connection: sa.Connection) -> Problem | None:
        """Describe the sequence of a table's ``id``, if it is known to be behind the rows."""
        return None


def partial_index_problems(
    table: sa.Table, indexes: list[Any], option: str, *, by_name: bool
) -> Iterator[str]:
    """Check the outbox's partial indexes. ``option`` is SQLAlchemy's name for their condition."""
    for suffix, (columns, rows) in _PARTIAL_INDEXES.items():
        name = index_name(table, suffix)
        if not any(
            tuple(index["column_names"]) == columns
            and same_expression(str(index.get("dialect_options", {}).get(option, "")), rows)
            and (not by_name or index["name"] == name)
            for index in indexes
        ):
            yield f"missing index {name} on ({', '.join(columns)}) WHERE {rows}"


def same_expression(expression: str, other: str) -> bool:
    """Compare two SQL conditions, ignoring casts, identifier quotes, parentheses and spaces."""
    return _normalized(expression) == _normalized(other)


def _normalized(expression: str) -> str:
    plain = expression.lower()
    for written, rewritten in _NORMALIZATIONS:
        plain = written.sub(rewritten, plain)
    return plain
