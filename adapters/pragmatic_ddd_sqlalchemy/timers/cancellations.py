"""Keeps the timers that an operator has cancelled, so that they can be looked up."""

import datetime as dt
from collections.abc import Collection, Mapping

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.durable.rows import StoredTime, TimerSummary
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables, cancellation_table
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows, column_names
from pragmatic_ddd_sqlalchemy.rows import truncated
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable
from pragmatic_ddd_sqlalchemy.tables import MAX_ERROR_LENGTH


class CancelledSummary(TimerSummary):
    """A cancelled timer. Its ``last_error`` is the note, and its ``fire_at`` is ``None``."""

    cancelled_at: StoredTime


class CancelledTimer(CancelledSummary):
    """A cancelled timer with its event. A recurring one has none."""

    event_version: int | None
    payload: str | None
    headers: str | None


def cancellation_note(by: str | None, reason: str | None) -> str:
    """Return the text that is stored with a cancelled timer."""
    note = "cancelled" if by is None else f"cancelled by {by}"
    return truncated(note if reason is None else f"{note}: {reason}", MAX_ERROR_LENGTH)


class Cancellations:
    """Reads and changes the records in the caller's transaction."""

    def __init__(self, tables: DurableTables) -> None:
        self._timers = tables.timers
        self.table = cancellation_table(tables.timers.metadata, tables.timers.schema)

    def is_readable(self, connection: sa.Connection) -> bool:
        """Return whether the table exists and may be read. A lookup must also work without it."""
        return if_readable(self.table, connection) is not None

    def record(
        self,
        connection: sa.Connection,
        outbox: str,
        ids: Collection[str],
        note: str,
        now: dt.datetime,
    ) -> None:
        """Copy the timers that the caller has locked, and is about to delete."""
        if not ids:
            return
        self.delete(connection, ids)  # a recurring timer returns under the same id
        timer = self._timers.c
        values: dict[str, sa.ColumnElement[object]] = {
            column.name: timer[column.name] for column in self.table.c if column.name in timer
        }
        values["cancelled_at"] = sa.literal(now, self.table.c.cancelled_at.type)
        values["note"] = sa.literal(note)
        rows = sa.select(*values.values()).where(timer.message_id.in_(ids), timer.outbox == outbox)
        connection.execute(self.table.insert().from_select(list(values), rows))

    def read[RowT: Mapping[str, object]](
        self,
        connection: sa.Connection,
        outbox: str,
        row_type: type[RowT],
        condition: sa.ColumnElement[bool],
        *,
        is_erasing: bool = False,
    ) -> list[RowT]:
        """Return the matching records of an outbox, or none if the table cannot be read.

        An erasure fails instead, because it would leave their payloads.
        """
        if not (is_erasing or self.is_readable(connection)):
            return []
        columns = self.table.c
        of_timer = {"last_error": columns.note, "fire_at": sa.null()}
        selected = [
            of_timer[name].label(name) if name in of_timer else columns[name]
            for name in column_names(row_type)
        ]
        # "+ ''" keeps the planner from reading all of an outbox's records by their age.
        query = sa.select(*selected).where(condition, columns.outbox + "" == outbox)
        return as_rows(row_type, connection.execute(query))

    def find(
        self, connection: sa.Connection, outbox: str, ids: Collection[str]
    ) -> list[CancelledTimer]:
        """Return the records with these ids."""
        has_id = self.table.c.message_id.in_(ids)
        return self.read(connection, outbox, CancelledTimer, has_id) if ids else []

    def expired_ids(
        self, connection: sa.Connection, outbox: str, before: dt.datetime, limit: int
    ) -> list[str]:
        """Return the ids of old records."""
        columns = self.table.c
        query = sa.select(columns.message_id).where(
            columns.outbox == outbox, columns.cancelled_at <= before
        )
        return list(connection.scalars(query.limit(limit)))

    def delete(self, connection: sa.Connection, ids: Collection[str]) -> int:
        """Delete records, and return their number."""
        delete = self.table.delete().where(self.table.c.message_id.in_(ids))
        return connection.execute(delete).rowcount
