"""SQL that advances the sequence positions of aggregates and returns the previous ones."""

from collections.abc import Sequence
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql

Moved = tuple[str, str, int, int | None, int | None]


@attrs.frozen(eq=False)
class EventPlacesSql:
    """The statements for one ``event_places_table``, on any supported database."""

    table: sa.Table
    _move: TableSql = attrs.field(init=False)
    _read_back: TableSql = attrs.field(init=False)

    @_move.default
    def _make_move(self) -> TableSql:
        return TableSql(self.table, lambda backend: backend.inboxes.move_places)

    @_read_back.default
    def _make_read_back(self) -> TableSql:
        return TableSql(self.table, lambda backend: backend.inboxes.read_places)

    def move(self, connection: sa.Connection, batch: str) -> Sequence[Moved]:
        """Write a JSON batch of positions. Return each aggregate's epoch and previous position."""
        parameters = {"batch": batch}
        written: sa.CursorResult[Any] = self._move.on(connection).execute(connection, parameters)
        if not written.returns_rows:
            written = self._read_back.on(connection).execute(connection, parameters)
        return [tuple(row) for row in written]
