"""The head start with which small commits pass bulks in an application's outbox.

Relays claim the row with the earliest due time. A row of a bulk is due when it is created, and any
other row five minutes earlier. So a small commit passes the bulks of the last five minutes, small
commits stay oldest first, and no later commit passes a bulk that has waited that long. Relays of
any release follow this order. Claims still verify the order within each aggregate.

A row that is released, replayed or woken gets the head start at once. A retry or a lease cannot,
because it would end early. Claims give it to them after they have become due.

Timers that fire together count as one commit. A store that is wired by hand, or passed to
``Application``, has no head start.
"""

import math
import time

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import Statements
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql
from pragmatic_ddd_sqlalchemy.rows import as_json

HEAD_START_SECONDS = 300

_INTERVAL_SECONDS = 1.0
# This bounds the cost with many dead letters. A retry beyond them waits like a bulk.
_MAX_BLOCKING_ROWS = 10_000


@attrs.define(eq=False)
class RetryHeadStart:
    """Gives due retries and expired leases their head start, at most once a second."""

    statements: Statements[Sql]
    _next_at: float = attrs.field(default=-math.inf, init=False)

    def give(self, connection: sa.Connection) -> None:
        """Move their due times in the open transaction. Locked rows are left for the next call."""
        now = time.monotonic()
        if now < self._next_at:
            return
        self._next_at = now + _INTERVAL_SECONDS
        locked = self.statements.lock_due_again.execute(connection, {"limit": _MAX_BLOCKING_ROWS})
        if ids := sorted(locked.scalars()):
            self.statements.give_head_start.execute(connection, {"batch": as_json(ids)})
