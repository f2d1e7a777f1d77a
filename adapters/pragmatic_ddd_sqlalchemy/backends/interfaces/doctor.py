"""What ``doctor`` asks a database about its settings, users and sessions."""

import datetime as dt
from abc import abstractmethod
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem

LONG_TRANSACTION = dt.timedelta(minutes=5)
LARGE_TABLE_ROWS = 100_000  # from this size, doctor suggests optional indexes and settings


class OpenTransaction(NamedTuple):
    """Another session's transaction. Its age is ``None`` if this user may not see it."""

    session: int
    user: str
    seconds: float | None


class IServerChecks(Protocol):
    """The users and sessions of a database server.

    Attributes:
        monitoring_privilege: What a user needs to see the transactions of other users.
        end_session: The statement that ends the session ``{}``.
        replica_status: Where an operator finds the state of the synchronous replicas.
        missing_table_codes: The error codes for a table or a schema that does not exist.
    """

    monitoring_privilege: str
    end_session: str
    replica_status: str
    missing_table_codes: Collection[str | int]

    @abstractmethod
    def current_user(self, connection: sa.Connection) -> str:
        """Return the connection's user, as GRANT spells it."""

    def schema_grants(self, schema: str, user: str) -> Sequence[str]:
        """Return the statements that a user needs besides the grants on the schema's tables."""
        return ()

    def denied_sequences(self, table_name: str, connection: sa.Connection) -> Sequence[str]:
        """Return the sequences that generate a table's ids, if this user may not use them."""
        return ()

    def names_prepared_statements(self, connection: sa.Connection) -> bool:
        """Return whether the driver leaves statements on the session, which a pooler may share."""
        return False

    @abstractmethod
    def open_transactions(
        self, schema: str | None, connection: sa.Connection
    ) -> Sequence[OpenTransaction]:
        """Return the transactions in the outbox's database, oldest first."""

    @abstractmethod
    def replica_waits(self, connection: sa.Connection) -> Iterable[float]:
        """Return for how many seconds each commit has been waiting for a synchronous replica.

        It must need no privilege to show the user's own sessions, which include the application's.
        """


class IDatabaseChecks(Protocol):
    """The checks of one database. None changes anything, or reads a row of the library's tables.

    Attributes:
        create_aggregate_index: The statement that adds the optional ``{index}`` to the outbox
            ``{table}``, without blocking writes if the database can.
    """

    create_aggregate_index: str = "CREATE INDEX {index} ON {table} (aggregate_id)"

    @property
    @abstractmethod
    def server(self) -> IServerChecks | None:
        """``None`` for an embedded database, which has neither users nor sessions."""

    def missing_file(self, engine: sa.Engine) -> Path | None:
        """Return the file that connecting would create, if any."""
        return None

    def index_problems(self, table_name: str, connection: sa.Connection) -> Iterable[Problem]:
        """Find the indexes of a table that exist, but that queries cannot use."""
        return ()

    def vacuum_statement(
        self, table: sa.Table, table_name: str, connection: sa.Connection
    ) -> str | None:
        """Return the statement that adds the vacuum settings that a large table lacks, if any."""
        return None

    @abstractmethod
    def read_only_problems(self, connection: sa.Connection) -> Iterable[Problem]:
        """Find out whether the database accepts writes at all."""

    @abstractmethod
    def isolation_problems(self, connection: sa.Connection) -> Iterable[Problem]:
        """Check how transactions affect each other. The connection is not in AUTOCOMMIT."""

    def setting_problems(
        self, connection: sa.Connection, *, has_own_pool: bool
    ) -> Iterable[Problem]:
        """Find the other settings that make the library's statements fail or lose their order."""
        return ()


def read_only_server(setting: str) -> Problem:
    """Return the problem of a server that this setting makes read-only."""
    # Turning the setting off on a replica would let it diverge from its primary.
    fix = f"use the primary; if this is the primary, ask its administrator why {setting} is on"
    return Problem("the database is read-only", fix)


def quoted(name: str, connection: sa.Connection) -> str:
    """Quote a name for a statement that an operator runs."""
    return connection.dialect.identifier_preparer.quote(name).replace("%%", "%")
