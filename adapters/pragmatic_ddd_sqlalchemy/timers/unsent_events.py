"""Finds the events for sagas that still wait in the outbox, as during an outage of the broker.

The rows are not decoded, so such an event delays the later timeouts of all instances. An aggregate
that can stay blocked while the broker works therefore does not count: one with a dead letter, with
a send that has used an attempt, or with a command that waits for its service.
"""

import datetime as dt
from collections.abc import Collection

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import UNSENT
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable


@attrs.define(eq=False)
class UnsentEvents:
    """Reads one outbox, if the user may. Only one thread may use it.

    Attributes:
        outbox: The outbox's table.
        names: The names and aliases of the events that the sagas handle.
        commands: Those of the commands to other services.
    """

    outbox: sa.Table
    names: Collection[str]
    commands: Collection[str]
    _is_readable: bool | None = attrs.field(default=None, init=False)

    def waiting_since(self, connection: sa.Connection) -> dt.datetime | None:
        """Return when the oldest of these events was written, if there is one."""
        if self._is_readable is None:  # a worker whose sagas raise no event needs no grant
            self._is_readable = if_readable(self.outbox, connection) is not None
        if not self._is_readable:
            return None
        sql = backend_of(connection.dialect).operations
        row = self.outbox.c
        blocking = self.outbox.alias("blocking").c
        is_stuck = sa.exists().where(
            sa.text(sql.is_blocking),
            blocking.aggregate_type == row.aggregate_type,
            blocking.aggregate_id == row.aggregate_id,
            blocking.id <= row.id,
            (blocking.status == OutboxStatus.FAILED.value)
            | (blocking.attempts > 0)
            | blocking.event_type.in_(sorted(self.commands)),
        )
        query = sa.select(sa.func.min(row.created_at)).where(
            sa.text(UNSENT), row.event_type.in_(sorted(self.names)), ~is_stuck
        )
        query = sql.by_outbox_index(query, self.outbox, "unsent", connection.dialect)
        oldest = connection.scalar(query)
        return None if oldest is None else utc(oldest)
