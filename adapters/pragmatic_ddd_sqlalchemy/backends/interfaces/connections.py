"""How the stores use their own connections to a database."""

import math
from abc import abstractmethod
from collections.abc import Iterable
from contextlib import AbstractContextManager
from typing import Protocol

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import ConnectionPoolEntry

from pragmatic_ddd_sqlalchemy.backends.interfaces.limits import ConnectionLimits


class WriteAttemptedError(Exception):
    """A statement that may write was about to run. It was not sent."""


class IStoreSettings(Protocol):
    """Prepares the connections of one store for transactions and single statements. Thread-safe.

    Attributes:
        autocommit_may_lag: Whether a proxy may send a read without a transaction to a replica.
    """

    autocommit_may_lag: bool = False

    @property
    def can_autocommit(self) -> bool:
        """Whether a statement behaves the same without BEGIN and COMMIT, as far as is known."""
        return False

    def is_set_up(self, connection: sa.Connection) -> bool:
        """Return whether the store itself has left the connection in autocommit."""
        return False

    def prepare(self, connection: sa.Connection) -> None:
        """Set up or check a connection that was just checked out."""
        return

    def use_autocommit(self, connection: sa.Connection) -> bool:
        """Make a prepared connection commit each statement, or return ``False``."""
        return False

    def needs_transaction(self, error: DBAPIError) -> bool:
        """Return whether a statement has failed for lack of a transaction, and remember that."""
        return False

    def set_isolation(self, connection: sa.Connection) -> None:
        """Choose READ COMMITTED before a transaction begins, unless ``open`` does so."""
        return

    def open(self, connection: sa.Connection, *, is_write: bool) -> None:
        """Send the first statements of a transaction."""
        return


class IFileLock(Protocol):
    """Lets maintenance write without disturbing the other users of a database with one lock."""

    @abstractmethod
    def stopping_at_first_write(self, connection: sa.Connection) -> AbstractContextManager[None]:
        """Raise ``WriteAttemptedError`` instead of sending any statement but a SELECT."""

    @abstractmethod
    def lock_if_free(self, connection: sa.Connection) -> None:
        """Take every lock that a new transaction's COMMIT needs, or fail without a long wait."""


class IConnections(Protocol):
    """The limits, settings and idle timeouts of connections.

    Attributes:
        read_only_probe: A query whose last column is "off" or empty if the connection can write.
        ends_suspended_transactions: Whether the idle limit also ends a transaction whose client has
            stopped in the middle of a statement. Otherwise, ``terminate_suspended`` does.
        file_lock: ``None`` if writers can work concurrently.
    """

    read_only_probe: str
    ends_suspended_transactions: bool = True
    file_lock: IFileLock | None = None

    @abstractmethod
    def query_limits(self, connection: sa.Connection) -> ConnectionLimits:
        """Ask the database for the limits of a connection."""

    @abstractmethod
    def store_settings(
        self, engine: sa.Engine, table: sa.Table, *, has_own_pool: bool
    ) -> IStoreSettings:
        """Return the settings for a new store."""

    def protect_streams(self, dialect: sa.Dialect) -> None:
        """Keep other uses of its connection from ending a streamed query early. Idempotent."""
        return

    def begin_with_idle_limit(
        self, connection: sa.Connection, seconds: int | None
    ) -> AbstractContextManager[object]:
        """Begin a transaction that the server ends if its client is silent for so long."""
        return connection.begin()

    def terminate_suspended(self, connection: sa.Connection) -> None:
        """End this user's transactions that are over their idle limit in a statement."""
        return

    def expiring(self, entries: Iterable[ConnectionPoolEntry]) -> Iterable[ConnectionPoolEntry]:
        """Return the pooled connections that the server closes soon, or has closed, as too idle."""
        return ()

    def expiry_check_seconds(self, dialect: sa.Dialect) -> float:
        """Return how often a pool must close its ``expiring`` connections."""
        return math.inf
