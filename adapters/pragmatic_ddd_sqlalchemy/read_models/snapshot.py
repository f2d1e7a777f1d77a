"""A private copy of a read model's past events, in a temporary SQLite file.

The copy keeps the database's transaction short, and is sorted on disk, so memory does not grow with
the history. SQLite deletes the file, also if the process is killed.
"""

import sqlite3
from collections.abc import Callable, Iterator
from typing import NamedTuple, cast

import sqlalchemy as sa

from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryMessage
from pragmatic_ddd_sqlalchemy.primitives.sql import column_names
from pragmatic_ddd_sqlalchemy.read_models.definition import ReadModel
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import time_text
from pragmatic_ddd_sqlalchemy.tables import ERASED


class PastEvent(DeliveryMessage):
    """An event from the outbox or its archive. It has no payload if it has been erased."""

    created_at: str


class FirstEvent(NamedTuple):
    """The oldest event of a snapshot."""

    message_id: str
    created_at: str


_ROWS_PER_FETCH = 200
_BATCH_ROWS = 250
_BATCH_CHARACTERS = 200_000

_EVENT_COLUMNS = column_names(PastEvent)
_COLUMNS = ("id", "status", *_EVENT_COLUMNS)
_CREATE = f"CREATE TABLE events (will_arrive, {', '.join(_COLUMNS)}, UNIQUE (message_id))"
# A purged message can be stored again. It keeps its first position.
_INSERT = f"""INSERT INTO events VALUES (?, {", ".join("?" * len(_COLUMNS))})
ON CONFLICT (message_id) DO UPDATE SET id = min(id, excluded.id)"""  # noqa: S608  # constants
_INDEX = """CREATE INDEX in_order
ON events (aggregate_type, aggregate_id, id, aggregate_version, status)"""
# An event may wait behind a dead letter for longer than its delivery is kept, and would then be
# applied again. It stays only if a loaded event must follow it, as after a resend.
_LEAVE_OUT_UNSENT = """DELETE FROM events WHERE will_arrive AND NOT EXISTS (
    SELECT 1 FROM events AS later
    WHERE later.aggregate_type = events.aggregate_type AND later.aggregate_id = events.aggregate_id
        AND later.id > events.id AND NOT later.will_arrive
)"""
_NEWEST_FIRST = f"""SELECT {", ".join(_EVENT_COLUMNS)} FROM events
ORDER BY aggregate_type DESC, aggregate_id DESC, id DESC"""  # noqa: S608  # constants
_DECREASING = """SELECT aggregate_type || ' ' || aggregate_id FROM (
    SELECT aggregate_type, aggregate_id, aggregate_version < lag(aggregate_version)
        OVER (PARTITION BY aggregate_type, aggregate_id ORDER BY id) AS has_decreased
    FROM events WHERE aggregate_version IS NOT NULL AND status <> 'SKIPPED'
) WHERE has_decreased LIMIT 1"""
_TYPES_WITH_ONE_EVENT = """SELECT min(aggregate_type) || ' and ' || max(aggregate_type) FROM events
GROUP BY event_type HAVING min(aggregate_type) < max(aggregate_type) LIMIT 1"""


class Snapshot:
    """The past events at one moment. Its methods raise ``sqlite3.Error`` if the disk is full."""

    def __init__(self) -> None:
        # With an async driver, another thread runs ``copy`` while this one waits.
        self._file = sqlite3.connect("", check_same_thread=False)
        self._file.execute("PRAGMA journal_mode = OFF")
        self._file.execute(_CREATE)

    def close(self) -> None:
        """Delete the file."""
        self._file.close()

    def copy(
        self, connection: sa.Connection, model: ReadModel, on_fetched: Callable[[], object]
    ) -> None:
        """Read both tables in one statement, which sees a row that is being archived once."""
        # Claimed rows count too, because an event is delivered before it is marked as SENT.
        parts = [
            sa.select(_will_arrive(table, model), *table.c[_COLUMNS]).where(
                table.c.event_type.in_(model.event_types),
                (table.c.status != OutboxStatus.SKIPPED.value) | (table.c.headers == ERASED),
            )
            for table in (model.archive, model.outbox)
        ]
        query = sa.union_all(*parts).execution_options(yield_per=_ROWS_PER_FETCH)
        with connection.execute(query) as result:
            for rows in result.partitions():
                values = [(*row[:-1], time_text(connection, utc(row.created_at))) for row in rows]
                self._file.executemany(_INSERT, values)
                on_fetched()

    def sort(self) -> None:
        """Prepare for reading, after the database's transaction has ended."""
        self._file.execute("UPDATE events SET payload = NULL WHERE headers = ?", [ERASED])
        self._file.execute(_INDEX)
        self._file.execute(_LEAVE_OUT_UNSENT)
        self._file.commit()

    def count(self) -> int:
        """Return the number of events that have not been erased."""
        return int(self._file.execute("SELECT count(payload) FROM events").fetchone()[0])

    def count_erased(self) -> int:
        """Return the number of events that have been erased."""
        return int(self._file.execute("SELECT count(*) - count(payload) FROM events").fetchone()[0])

    def first(self) -> FirstEvent | None:
        """Return the oldest event."""
        rows = self._file.execute("SELECT message_id, created_at FROM events ORDER BY id LIMIT 1")
        return next((FirstEvent(*row) for row in rows), None)

    def dead_letter(self) -> str | None:
        """Return the id of an event that the outbox has failed to send."""
        rows = self._file.execute("SELECT message_id FROM events WHERE status = 'FAILED' LIMIT 1")
        return next((message_id for (message_id,) in rows), None)

    def aggregate_with_decreasing_version(self) -> str | None:
        """Return the type and id of an aggregate whose events may be out of order."""
        return next((aggregate for (aggregate,) in self._file.execute(_DECREASING)), None)

    def aggregate_types_with_one_event(self) -> str | None:
        """Name two aggregate types that share an event name, as they do after a rename."""
        return next((names for (names,) in self._file.execute(_TYPES_WITH_ONE_EVENT)), None)

    def batches(self) -> Iterator[list[PastEvent]]:
        """Yield the events by aggregate, newest first, so that a batch locks few queues."""
        batch: list[PastEvent] = []
        characters = 0
        for row in self._file.execute(_NEWEST_FIRST):
            event = cast("PastEvent", dict(zip(_EVENT_COLUMNS, row, strict=True)))
            length = len(event["payload"] or "") + len(event["headers"] or "")
            if batch and (len(batch) == _BATCH_ROWS or characters + length > _BATCH_CHARACTERS):
                yield batch
                batch = []
                characters = 0
            batch.append(event)
            characters += length
        if batch:
            yield batch


def _will_arrive(table: sa.Table, model: ReadModel) -> sa.ColumnElement[int]:
    """Return 1 for an event that the outbox will send, and that the read model does not have."""
    deliveries = model.durable.deliveries
    has_delivery = sa.exists().where(
        deliveries.c.message_id == table.c.message_id, model.owns(deliveries)
    )
    is_pending = table.c.status == OutboxStatus.PENDING.value
    return sa.case((is_pending & ~has_delivery, 1), else_=0)
