"""Port for the current time."""

import datetime as dt
from abc import abstractmethod
from typing import Protocol


class IClock(Protocol):
    """A thread-safe source of the current time that tests can replace.

    The in-memory adapters use it, and application code may too. An event's ``occurred_at`` defaults
    to the system clock, and a database outbox uses the database clock.
    """

    @abstractmethod
    def now(self) -> dt.datetime:
        """Return the current time as a timezone-aware datetime in UTC."""
