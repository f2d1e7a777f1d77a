"""How a database passes notifications between processes."""

from abc import abstractmethod
from collections.abc import Collection, Sequence
from typing import Protocol

import sqlalchemy as sa


class IReceiver(Protocol):
    """Waits for the notifications of one connection, without using the CPU."""

    @abstractmethod
    def receive(self, seconds: float) -> Sequence[str]:
        """Wait up to this long, and return the payloads received. It may return none earlier."""

    @abstractmethod
    def interrupt(self) -> None:
        """End the current or the next wait, from any thread. It does nothing after ``close``."""

    @abstractmethod
    def close(self) -> None:
        """Release everything except the connection."""


class INotifications(Protocol):
    """Sends and receives notifications on the channel of a table.

    Attributes:
        drivers: The names of the drivers that can wait for a notification.
    """

    drivers: Collection[str]

    @abstractmethod
    def notify(self, connection: sa.Connection, table: sa.Table, payloads: Sequence[str]) -> None:
        """Execute one statement that sends each payload to all listeners when it commits."""

    @abstractmethod
    def listen(self, connection: sa.Connection, table: sa.Table) -> IReceiver:
        """Start listening, and commit. The connection must not return to a pool afterwards."""
