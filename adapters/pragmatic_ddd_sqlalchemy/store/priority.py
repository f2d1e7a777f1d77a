"""The priority with which small commits pass large commits in an application's outbox.

Relays claim the row with the earliest due time. A row of a large commit is due when it is created,
and the due time of any other row is backdated by five minutes. So a small commit passes the large
commits of the last five minutes, small commits stay oldest first, and no later commit passes a
large one that has waited that long. Claims still verify the order within each aggregate.

A row that is released, replayed or woken is backdated at once. A retry or a lease cannot be,
because it would end early. Claims backdate them after they have become due.

Timers that fire together count as one commit. A store that is wired by hand, or passed to
``Application``, backdates nothing.
"""

import math
import time

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import Statements
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql
from pragmatic_ddd_sqlalchemy.rows import as_json

_INTERVAL_SECONDS = 1.0
# This bounds the cost with many dead letters. A retry beyond them waits like a large commit.
_MAX_BLOCKING_ROWS = 10_000


@attrs.define(eq=False)
class RetryPriority:
    """Backdates due retries and expired leases like a small commit, at most once a second."""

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
            self.statements.backdate.execute(connection, {"batch": as_json(ids)})
