"""A consumer group's subscriptions."""

import datetime as dt
import functools
import json
from collections.abc import Iterable, Sequence

import attrs

from pragmatic_ddd.ports.deliveries import ClaimRequest, Registration
from pragmatic_ddd_sqlalchemy.durable.rows import SubscriptionRow
from pragmatic_ddd_sqlalchemy.rows import utc

_MILLISECOND = dt.timedelta(milliseconds=1)


@attrs.frozen
class Group:
    """The subscriptions of one group, as a transaction has read them.

    Attributes:
        name: The consumer group.
        now: The database time.
        rows: The rows of the table.
    """

    name: str
    now: dt.datetime
    rows: Sequence[SubscriptionRow]

    def registrations(self, event_type: str) -> list[Registration]:
        """Return the subscriptions to an event name."""
        return [
            Registration(
                subscriber=row["subscriber"],
                event_type=event_type,
                delay=row["delay_ms"] * _MILLISECOND,
                is_ordered=bool(row["is_ordered"]),
                depends_on=json.loads(row["depends_on"]),
                is_job=bool(row["is_job"]),
            )
            for row in self.rows
            if row["event_type"] == event_type
        ]

    @property
    def subscribers(self) -> list[str]:
        """The subscribers' names, in alphabetical order."""
        return sorted({row["subscriber"] for row in self.rows})

    def missing(self, registrations: Iterable[Registration]) -> list[Registration]:
        """Return the registrations that have no row."""
        keys = {(row["subscriber"], row["event_type"]) for row in self.rows}
        return [registration for registration in registrations if key_of(registration) not in keys]

    def times_since_served(self) -> dict[tuple[str, str], dt.timedelta]:
        """Return the age of the last heartbeat for each subscriber and event name."""
        return {
            (row["subscriber"], row["event_type"]): self.now - utc(row["served_at"])
            for row in self.rows
        }

    def dependents(self) -> dict[str, set[str]]:
        """Return the subscribers that wait for each subscriber, for any event."""
        found: dict[str, set[str]] = {}
        for row in self.rows:
            for name in json.loads(row["depends_on"]):
                found.setdefault(name, set()).add(row["subscriber"])
        return found

    def needs_queues(self, request: ClaimRequest) -> bool:
        """Return whether a claim on a subscriber's jobs must be in queue rows; see ``unqueued``."""
        # The release of a queue wakes the dependents.
        return request.marks_deliveries or request.subscriber in self.dependents()

    def count_dependents(self, subscriber: str) -> int:
        """Count the direct and indirect dependents, of which each has fewer than the subscriber."""
        dependents = self.dependents()
        names = [subscriber]
        for name in names:  # it grows
            names += dependents.get(name, set()).difference(names)
        return len(names) - 1

    def is_paused(self, subscriber: str) -> bool:
        """Return whether an operator has paused a subscriber."""
        return any(row["is_paused"] for row in self._rows_of(subscriber))

    def probe_at(self, subscriber: str) -> dt.datetime | None:
        """Return the time of the next probe, if an error has paused a subscriber."""
        times = (utc(row["probe_at"]) for row in self._rows_of(subscriber) if row["probe_at"])
        return max(times, default=None)

    def is_active(self, subscriber: str) -> bool:
        """Return whether neither an operator nor an error has paused a subscriber."""
        return not any(row["is_paused"] or row["probe_at"] for row in self._rows_of(subscriber))

    def longest_delay(self, subscriber: str) -> dt.timedelta:
        """Return the longest delay of a subscriber and of those that it waits for."""
        names = [subscriber]
        for name in names:  # it grows
            for row in self._rows_of(name):
                names += [other for other in json.loads(row["depends_on"]) if other not in names]
        delays = (row["delay_ms"] for name in names for row in self._rows_of(name))
        return max(delays, default=0) * _MILLISECOND

    def _rows_of(self, subscriber: str) -> Sequence[SubscriptionRow]:
        return self._rows_by_subscriber.get(subscriber, ())

    @functools.cached_property
    def _rows_by_subscriber(self) -> dict[str, list[SubscriptionRow]]:
        """A poll asks about every subscriber, so a search for each would be quadratic."""
        found: dict[str, list[SubscriptionRow]] = {}
        for row in self.rows:
            found.setdefault(row["subscriber"], []).append(row)
        return found


def key_of(registration: Registration) -> tuple[str, str]:
    """Return what identifies a subscription within its group."""
    return registration.subscriber, registration.event_type
