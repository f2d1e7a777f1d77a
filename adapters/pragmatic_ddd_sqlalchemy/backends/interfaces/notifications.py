"""How a database passes notifications between processes."""

from abc import abstractmethod
from collections.abc import Callable, Collection
from typing import Protocol

import sqlalchemy as sa

# Waits up to the given seconds, discards all notifications received, and returns whether any were.
Receive = Callable[[float], bool]


class INotifications(Protocol):
    """Sends and receives on the channel of a table.

    Attributes:
        drivers: The names of the drivers that can wait for a notification.
    """

    drivers: Collection[str]

    @abstractmethod
    def notify(self, connection: sa.Connection, table: sa.Table) -> None:
        """Execute one statement that notifies all listeners when it commits."""

    @abstractmethod
    def listen(self, connection: sa.Connection, table: sa.Table) -> Receive:
        """Start listening, and commit. The connection must not return to a pool afterwards."""
