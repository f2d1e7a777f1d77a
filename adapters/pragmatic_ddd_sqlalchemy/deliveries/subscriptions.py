"""The subscriptions table: which subscribers a group has, and whether they are paused."""

import datetime as dt
import json
import logging
import time
from collections.abc import Iterable, Sequence
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd_sqlalchemy.connections.snapshot_isolation import without_snapshot_conflicts
from pragmatic_ddd_sqlalchemy.dialects.batch_sql import BatchSql, as_rows, time_text
from pragmatic_ddd_sqlalchemy.dialects.table_sql import TableSql, database_time
from pragmatic_ddd_sqlalchemy.durable.clock import Clock, database_clock
from pragmatic_ddd_sqlalchemy.durable.rows import SubscriptionRow
from pragmatic_ddd_sqlalchemy.rows import utc

_logger = logging.getLogger(__name__)

_MILLISECOND = dt.timedelta(milliseconds=1)
_READ = """
SELECT subscriber, event_type, delay_ms, is_ordered, depends_on, is_paused, probe_at, served_at,
    {now} AS clock
FROM {table} WHERE consumer_group = :group
"""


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
        dependents = self.dependents()
        for name in names:  # it grows
            names += [
                dependency
                for dependency, waiting in dependents.items()
                if name in waiting and dependency not in names
            ]
        delays = (row["delay_ms"] for name in names for row in self._rows_of(name))
        return max(delays, default=0) * _MILLISECOND

    def _rows_of(self, subscriber: str) -> list[SubscriptionRow]:
        return [row for row in self.rows if row["subscriber"] == subscriber]


class SubscriptionRows:
    """Reads and changes the subscriptions of one group, in the caller's transaction.

    Attributes:
        last_read: The latest result of ``read``. It may be outdated, or have been rolled back.
    """

    def __init__(self, table: sa.Table, group: str, clock: Clock = database_clock) -> None:
        self.last_read: Group | None = None
        self._clock = clock
        self._clock_offset = 0.0
        self._table = table
        self._group = group
        self._read = TableSql.portable(table, _READ)

    def read(self, connection: sa.Connection) -> Group:
        """Return the group's subscriptions, without locking them."""
        result = self._read.on(connection).execute(connection, {"group": self._group})
        rows = as_rows(SubscriptionRow, result)
        now = utc(rows[0]["clock"]) if rows else database_time(connection, self._table)
        group = Group(self._group, self._clock(now), rows)
        self._clock_offset = group.now.timestamp() - time.monotonic()
        self.last_read = group
        return group

    def estimated_now(self) -> dt.datetime:
        """Return the database's time, extrapolated from the last ``read``. It is for display."""
        return dt.datetime.fromtimestamp(self._clock_offset + time.monotonic(), dt.UTC)

    def register(
        self, connection: sa.Connection, group: Group, registrations: Sequence[Registration]
    ) -> None:
        """Insert or update subscriptions. A concurrent insert raises ``IntegrityError``."""
        known = {(row["subscriber"], row["event_type"]): row for row in group.rows}
        for registration in sorted(registrations, key=key_of):
            options = stored_options(registration)
            if (row := known.get(key_of(registration))) is None:
                insert = sa.insert(self._table).values(
                    consumer_group=self._group,
                    subscriber=registration.subscriber,
                    event_type=registration.event_type,
                    is_paused=int(group.is_paused(registration.subscriber)),
                    served_at=group.now,
                    **options,
                )
                connection.execute(insert)
            elif any(row.get(name) != value for name, value in options.items()):
                self._update(connection, self._has_key([key_of(registration)]), options)

    def add_missing(
        self, connection: sa.Connection, registrations: Sequence[Registration]
    ) -> dict[tuple[str, str], dt.timedelta]:
        """Insert the missing subscriptions, and change no other.

        Unlike ``register``, it tolerates a concurrent insert, so it suits a business transaction.

        Returns:
            For each subscription that existed before, the time since it was served.
        """
        group = self.read(connection)
        rows = [
            {
                "consumer_group": self._group,
                "subscriber": registration.subscriber,
                "event_type": registration.event_type,
                "is_paused": int(group.is_paused(registration.subscriber)),
                "served_at": time_text(connection, group.now),
                **stored_options(registration),
            }
            for registration in sorted(group.missing(registrations), key=key_of)
        ]
        if rows:
            insert = BatchSql(self._table).insert(" ".join(rows[0]), or_replace="served_at")
            with without_snapshot_conflicts(connection):
                insert.execute(connection, rows)
        return group.times_since_served()

    def restore(
        self, connection: sa.Connection, group: Group, registrations: Iterable[Registration]
    ) -> Group:
        """Register the missing subscriptions again, and return the group with them.

        Raises:
            OutboxStoreError: The connection cannot see them, so their events would be dropped.
        """
        if not (missing := group.missing(registrations)):
            return group
        self.register(connection, group, missing)
        restored = self.read(connection)
        names = ", ".join(sorted({repr(registration.subscriber) for registration in missing}))
        if restored.missing(missing):
            raise OutboxStoreError(
                f"the subscriptions of {names} are hidden in {self._table.fullname}, for example "
                "by row-level security: run pragmatic-ddd doctor"
            )
        _logger.warning(
            "the subscriptions of %s were missing from group %s, and are registered again because "
            "this process declares them",
            names,
            group.name,
        )
        return restored

    def heartbeat(
        self, connection: sa.Connection, group: Group, registrations: Sequence[Registration]
    ) -> dict[tuple[str, str], dt.timedelta]:
        """See ``IDeliveryStore.heartbeat``."""
        ages = group.times_since_served()
        self.restore(connection, group, registrations)
        own = set(map(key_of, registrations))
        self._update(connection, self._has_key(sorted(own)), {"served_at": group.now})
        return {key: age for key, age in ages.items() if key not in own}

    def update(self, connection: sa.Connection, subscriber: str, **values: object) -> int:
        """Set columns in all rows of a subscriber, and return the number of rows."""
        return self._update(connection, self._table.c.subscriber == subscriber, values)

    def take_probe(
        self, connection: sa.Connection, subscriber: str, now: dt.datetime, until: dt.datetime
    ) -> bool:
        """Postpone a probe that is due. Return ``False`` if another process has done so."""
        is_due = (self._table.c.subscriber == subscriber) & (self._table.c.probe_at <= now)
        return self._update(connection, is_due, {"probe_at": until}) > 0

    def _has_key(self, keys: Sequence[tuple[str, str]]) -> sa.ColumnElement[bool]:
        return sa.tuple_(self._table.c.subscriber, self._table.c.event_type).in_(keys)

    def _update(
        self, connection: sa.Connection, where: sa.ColumnElement[bool], values: dict[str, Any]
    ) -> int:
        update = sa.update(self._table).where(self._table.c.consumer_group == self._group, where)
        return connection.execute(update.values(values)).rowcount


def stored_options(registration: Registration) -> dict[str, object]:
    """Return the columns that each start overwrites."""
    return {
        "delay_ms": -(-registration.delay // _MILLISECOND),
        "is_ordered": int(registration.is_ordered),
        "depends_on": json.dumps(sorted(registration.depends_on)),
    }


def key_of(registration: Registration) -> tuple[str, str]:
    """Return what identifies a subscription within its group."""
    return registration.subscriber, registration.event_type
