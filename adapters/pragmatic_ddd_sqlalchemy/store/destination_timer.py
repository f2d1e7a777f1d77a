"""The timer in which format 9 stores an outbox's destination, and which then stops its senders."""

import datetime as dt
import json
from collections.abc import Collection
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd.application.outbox.destination.identity import (
    CUSTOM,
    NO_BROKER,
    Destination,
    broker_in,
)
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.durable.tables import hashed_key, standalone_tables
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time

_TIMER = "(destination)"
_BUILT_IN = ("kafka", "rabbitmq", "redis", "rocketmq")
_LEASE = dt.timedelta(seconds=30)
# A sender of format 9 quotes this name in its error, after "sends to".
_FENCE = "(a newer release of pragmatic-ddd: upgrade this process)"
_NEVER_EXPIRES = 2**40


class DestinationTimer:
    """Reads and writes the timer of one outbox, in the caller's transaction.

    Attributes:
        table: The timers table. Only ``fence`` needs it to exist.
        is_row: Selects the timer.
    """

    def __init__(self, outbox: sa.Table) -> None:
        tables = standalone_tables(outbox.schema)
        self._subscriptions = tables.subscriptions
        self._owner_key = hashed_key(_TIMER, outbox.name)
        self.table = tables.timers
        self.is_row = (self.table.c.owner_key == self._owner_key) & (self.table.c.name == _TIMER)

    def destination(
        self, connection: sa.Connection, own: Destination, subscribers: Collection[str]
    ) -> Destination | None:
        """Return the stored destination under its current name, if there is one.

        Args:
            connection: The transaction.
            own: The application's destination, which supplies what the timer does not store.
            subscribers: The names that the application declares.
        """
        if (name := self._fields(connection).get("present")) is None:
            return None
        # The timer of a broker names no group, so take the one that has these subscribers.
        rows = connection.execute(sa.select(*self._subscriptions.c["consumer_group", "subscriber"]))
        groups = {group for group, name in rows if group == own.group or name in subscribers}
        group = groups.pop() if len(groups) == 1 else own.group
        return _translated(name, Destination(own.name, group))

    def is_in_use(self, connection: sa.Connection) -> bool:
        """Return whether it is still as the senders of format 9 have written it."""
        return bool(self._fields(connection))

    def lease_renewals(self, connection: sa.Connection) -> list[dt.datetime]:
        """Return when each sender has last renewed its lease."""
        expiries = self._fields(connection).get("leases", {}).values()
        return [dt.datetime.fromtimestamp(expiry, dt.UTC) - _LEASE for expiry in expiries]

    def fence(self, connection: sa.Connection) -> None:
        """Stop the senders of format 9, which would send events without storing their deliveries.

        They do not start while another destination has a lease, and a running one stops when its
        own is retired. A concurrent call can raise ``IntegrityError``.
        """
        stored = connection.scalar(sa.select(self.table.c.payload).where(self.is_row))
        if stored is not None and _FENCE in stored:
            return
        payload = _fence_payload(retired=self._fields(connection).get("present"))
        if stored is not None:
            connection.execute(sa.update(self.table).where(self.is_row).values(payload=payload))
            return
        now = database_time(connection, self.table)
        marked = ("name", "outbox", "message_id", "event_type", "aggregate_type", "aggregate_id")
        insert = sa.insert(self.table).values(
            owner_key=self._owner_key,
            kind=TimerKind.EVENT.value,
            payload=payload,
            created_at=now,
            due_at=now,
            **dict.fromkeys(marked, _TIMER),  # it never fires, because no outbox has this name
        )
        connection.execute(insert)

    def fence_sql(self, connection: sa.Connection) -> str:
        """Return the SQL with which an operator restores the fence, once no such sender runs."""
        table = sa.table(self.table.name, schema=schema_of(self.table, connection))
        name = connection.dialect.identifier_preparer.format_table(table)
        payload = _fence_payload(retired=None)
        condition = f"owner_key = '{self._owner_key}'"
        return f"UPDATE {name} SET payload = '{payload}' WHERE {condition}"  # noqa: S608

    def _fields(self, connection: sa.Connection) -> dict[str, Any]:
        """Return what the senders have stored. A damaged timer counts as a missing one."""
        if if_readable(self.table, connection) is None:
            return {}
        payload = connection.scalar(sa.select(self.table.c.payload).where(self.is_row))
        try:
            fields: dict[str, Any] = json.loads(payload or "")
            is_fence = fields["present"] == _FENCE
        except ValueError, KeyError, TypeError:
            return {}
        return {} if is_fence else fields


def _fence_payload(*, retired: str | None) -> str:
    record = {
        "present": _FENCE,
        "since": 0,
        "admitted_at": {_FENCE: 0},
        "has_sent": True,
        "leases": {_FENCE: _NEVER_EXPIRES},
        "retired": retired,
    }
    return json.dumps(record)


def _translated(stored: str, own: Destination) -> Destination:
    if own.name.endswith(f"@{stored}"):  # outbox.destination was stored in place of the name
        return own
    if stored.startswith("group:"):
        return Destination(NO_BROKER, stored.removeprefix("group:"))
    if stored == "in-process":
        name = NO_BROKER
    elif stored == "custom-broker":  # it stood for every adapter of a program's own
        name = CUSTOM if broker_in(own.name) in (NO_BROKER, *_BUILT_IN) else own.name
    else:
        name = stored.removeprefix("broker:")
    return Destination(name, own.group)
