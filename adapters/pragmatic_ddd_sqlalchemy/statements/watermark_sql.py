"""SQL for the watermark inbox, which has one row per subscriber and aggregate.

Skipped ranges are rows of the same table, so they need no migration. They are read and written
only while the aggregate's watermark row is locked. Their columns hold::

    aggregate_type                           "skipped range " and a digest of the aggregate's key
    aggregate_id                             the exclusive lower bound, as epoch.version.index
    epoch, aggregate_version, event_index    the inclusive upper bound
"""

import hashlib
from collections.abc import Iterable
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.inbox.watermark import SkippedRange
from pragmatic_ddd.ports.event_place import BEFORE_ALL, EventPlace
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql

_FRAGMENTS = {
    "to": """epoch = :epoch, aggregate_version = :aggregate_version, event_index = :event_index,
    handled_at = {now}""",
    "it": """subscriber = :subscriber AND aggregate_type = :aggregate_type
    AND aggregate_id = :aggregate_id""",
}
_MOVE = "UPDATE {table} SET {to} WHERE {it}"
_ADVANCE = """
UPDATE {table} SET {to}
WHERE {it} AND epoch = :from_epoch AND aggregate_version = :from_aggregate_version
    AND event_index = :from_event_index
"""
_ADVANCE_VERSION = """
UPDATE {table} SET {to} WHERE {it} AND epoch = :epoch AND aggregate_version = :from_version
"""
_DELETE = "DELETE FROM {table} WHERE {it}"
_FIND_SKIPPED = """
SELECT aggregate_id, epoch, aggregate_version, event_index FROM {table}
WHERE subscriber = :subscriber AND aggregate_type = :aggregate_type
    AND (epoch, aggregate_version, event_index) >= (:epoch, :aggregate_version, :event_index)
ORDER BY epoch, aggregate_version, event_index LIMIT 1 {for_update}
"""
_LOCK = "SELECT epoch, aggregate_version, event_index FROM {table} WHERE {it} {for_update}"

Row = dict[str, Any]


@attrs.frozen(eq=False)
class WatermarkSql:
    """The statements for one ``watermark_table``, on any supported database."""

    table: sa.Table
    _advance: TableSql = attrs.field(init=False)
    _advance_version: TableSql = attrs.field(init=False)
    _delete: TableSql = attrs.field(init=False)
    _find_skipped: TableSql = attrs.field(init=False)
    _lock: TableSql = attrs.field(init=False)
    _move: TableSql = attrs.field(init=False)
    _open: TableSql = attrs.field(init=False)
    _raise: TableSql = attrs.field(init=False)

    @_advance.default
    def _make_advance(self) -> TableSql:
        return TableSql(self.table, _ADVANCE, _FRAGMENTS)

    @_advance_version.default
    def _make_advance_version(self) -> TableSql:
        return TableSql(self.table, _ADVANCE_VERSION, _FRAGMENTS)

    @_delete.default
    def _make_delete(self) -> TableSql:
        return TableSql(self.table, _DELETE, _FRAGMENTS)

    @_find_skipped.default
    def _make_find_skipped(self) -> TableSql:
        return TableSql(self.table, _FIND_SKIPPED, _FRAGMENTS)

    @_lock.default
    def _make_lock(self) -> TableSql:
        return TableSql(self.table, _LOCK, _FRAGMENTS)

    @_move.default
    def _make_move(self) -> TableSql:
        return TableSql(self.table, _MOVE, _FRAGMENTS)

    @_open.default
    def _make_open(self) -> TableSql:
        return TableSql(self.table, lambda backend: backend.inboxes.open_watermark)

    @_raise.default
    def _make_raise(self) -> TableSql:
        return TableSql(self.table, lambda backend: backend.inboxes.raise_watermark, _FRAGMENTS)

    def advance(self, connection: sa.Connection, row: Row, origin: Row) -> bool:
        """Move a row from the position ``origin``; return ``False`` if it is not there."""
        parameters = row | {f"from_{name}": value for name, value in origin.items()}
        return self._advance.on(connection).execute(connection, parameters).rowcount == 1

    def advance_version(self, connection: sa.Connection, row: Row) -> bool:
        """Move a row from the preceding version; return ``False`` if it is not there."""
        if self._open.is_for(connection):  # updating a missing row would take a gap lock
            self._open.on(connection).execute(connection, row)
        parameters = row | {"from_version": row["aggregate_version"] - 1}
        return self._advance_version.on(connection).execute(connection, parameters).rowcount == 1

    def open(self, connection: sa.Connection, row: Row) -> None:
        """Lock a row. If it is missing, insert it at the position before all events."""
        statement = self._open if self._open.is_for(connection) else self._raise
        statement.on(connection).execute(connection, row | place_columns(BEFORE_ALL))

    def raise_to(self, connection: sa.Connection, row: Row) -> bool:
        """Advance or insert a row; return ``False`` if it is already at or past the position."""
        if self._open.is_for(connection):
            self._open.on(connection).execute(connection, row)
        return self._raise.on(connection).execute(connection, row).rowcount == 1

    def lock(self, connection: sa.Connection, row: Row) -> EventPlace | None:
        """Lock a row and return its position, or ``None`` if it does not exist."""
        found = self._lock.on(connection).execute(connection, row).one_or_none()
        return None if found is None else _place(*found)

    def move(self, connection: sa.Connection, row: Row) -> None:
        """Set the position of a locked row."""
        self._move.on(connection).execute(connection, row)

    def find_skipped(
        self, connection: sa.Connection, row: Row, place: EventPlace
    ) -> SkippedRange | None:
        """Return the skipped range of the row's aggregate that contains a position, if any."""
        parameters = _range_key(row) | place_columns(place)
        found = self._find_skipped.on(connection).execute(connection, parameters).one_or_none()
        if found is None:
            return None
        after, *through = found
        skipped = SkippedRange(_place(*map(int, after.split("."))), _place(*through))
        return skipped if place in skipped else None

    def add_skipped(
        self, connection: sa.Connection, row: Row, ranges: Iterable[SkippedRange]
    ) -> None:
        """Record skipped ranges of the row's aggregate."""
        for skipped in ranges:
            range_row = _range_row(row, skipped)
            if not self.raise_to(connection, range_row):  # left by a watermark that was reset
                self.move(connection, range_row)

    def delete_skipped(self, connection: sa.Connection, row: Row, skipped: SkippedRange) -> None:
        """Delete a skipped range of the row's aggregate."""
        self._delete.on(connection).execute(connection, _range_row(row, skipped))


def place_columns(place: EventPlace) -> Row:
    """Return the column values for a position."""
    return {"epoch": place.epoch, "aggregate_version": place.version, "event_index": place.index}


def _place(epoch: int, version: int, index: int) -> EventPlace:
    return EventPlace(epoch=epoch, version=version, index=index)


def _range_key(row: Row) -> Row:
    digest = hashlib.sha256(f"{row['aggregate_type']}\0{row['aggregate_id']}".encode()).hexdigest()
    # A stored format: see ADR 0040.
    return {"subscriber": row["subscriber"], "aggregate_type": f"skipped range {digest}"}


def _range_row(row: Row, skipped: SkippedRange) -> Row:
    after = f"{skipped.after.epoch}.{skipped.after}"
    return _range_key(row) | {"aggregate_id": after} | place_columns(skipped.through)
