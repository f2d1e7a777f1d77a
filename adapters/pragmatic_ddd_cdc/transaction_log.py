"""What the connector needs from a database's log. ``postgresql`` and ``binlog`` implement it."""

import re
from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore

APPLY = "run `pragmatic-ddd cdc apply`"

_MAX_LISTED = 5


@attrs.frozen
class TableName:
    """The outbox table as the server resolves it. On MariaDB and MySQL, a schema is a database."""

    schema: str
    name: str

    def __attrs_post_init__(self) -> None:
        if re.search(r',|"|\$\{', str(self)):
            problem = f'Debezium cannot capture table {self}, whose name contains , or " or ${{'
            fix = "rename the table or its schema"
            raise ConfigurationError([f"{problem}: {fix}"]).with_fix(fix)

    def __str__(self) -> str:
        return f"{self.schema}.{self.name}"

    def quoted(self, mark: str = '"') -> str:
        """Return the qualified name for SQL."""
        parts = (name.replace(mark, 2 * mark) for name in (self.schema, self.name))
        return ".".join(f"{mark}{part}{mark}" for part in parts)


@attrs.frozen
class LogState:
    """One reading of the log.

    Attributes:
        identity: Positions can be compared only while this stays the same. Its first element
            identifies the server, for ``CdcRows.pinned_to``.
        end: A position at or after the commit of every row that was visible before the reading.
        consumed: How far the server knows that the log was consumed, if it tracks that.
        is_unread: Whether the server knows that no connector is reading the log.
        problems: Reasons why the connector may miss rows.
        retained_bytes: The amount of log that the server keeps for the connector, if it tracks it.
        is_shared: Whether another replication slot decodes the same database.
    """

    identity: tuple[object, ...]
    end: int
    consumed: int | None = None
    is_unread: bool = False
    problems: tuple[Problem, ...] = ()
    retained_bytes: int | None = None
    is_shared: bool = False


class ITransactionLog(Protocol):
    """The log of one outbox table. Methods raise ``OutboxStoreError`` if the database fails."""

    @property
    @abstractmethod
    def table(self) -> TableName:
        """The captured table."""

    @abstractmethod
    def properties(self) -> dict[str, str]:
        """Return the connector properties that are specific to this database."""

    @abstractmethod
    def guarded(self, condition: str) -> str:
        """Extend the snapshot's SQL condition, so that it fails if the stream could leave a gap."""

    @abstractmethod
    def state(self) -> LogState:
        """Read the log's position, and check that it contains the table's inserts."""

    @abstractmethod
    def position_of(self, offset: Mapping[str, Any], state: LogState) -> int | None:
        """Return the position before which all commits were sent, if the offset proves one."""

    @abstractmethod
    def is_purged(self, position: int) -> bool:
        """Return whether the log has lost a position, in a way that ``state`` does not report."""

    @abstractmethod
    def advance(self, row_id: int) -> None:
        """Make sure that an idle connector moves past the current position."""

    @abstractmethod
    def server_problems(self) -> Iterator[Problem]:
        """Report the server settings that no connector can work with."""

    @abstractmethod
    def user_problems(self, user: str) -> Iterator[Problem]:
        """Report the grants that the connector's user is known to lack."""

    @abstractmethod
    def warnings(self) -> Iterator[Problem]:
        """Report the risks of the server's log retention."""

    @abstractmethod
    def other_table(self) -> str | None:
        """Return the table that the connector's publication has instead of this one, if any."""

    @abstractmethod
    def has_objects(self) -> bool:
        """Return whether the database has a slot or publication for the connector."""

    @abstractmethod
    def reset(self) -> None:
        """Prepare the database for a connector that starts with a snapshot."""

    @abstractmethod
    def remove(self) -> None:
        """Drop the slot and the publication, where they exist."""


def listed(names: Sequence[str]) -> str:
    """Join the first few names for a message."""
    return ", ".join(names[:_MAX_LISTED]) + (" and more" if len(names) > _MAX_LISTED else "")


def execute(connection: sa.Connection, statement: str) -> Any:  # noqa: ANN401  # any columns
    """Execute SQL without parameters, whose names may contain colons or percent signs."""
    return connection.exec_driver_sql(statement, execution_options={"no_parameters": True})


def write(store: SqlAlchemyOutboxStore, *statements: str) -> None:
    """Execute statements in one transaction of the store."""

    def work(connection: sa.Connection) -> None:
        for statement in statements:
            execute(connection, statement).close()

    store.internals.limited_transactions.write(work)
