"""Lets the events that have piled up in a downtime arrive before the timeouts that have too.

After a start or a database outage, timeouts wait for up to a minute. The broker's backlog is not
measured, so the end of a long one can still arrive too late.
"""

import datetime as dt
import functools
import math
import time
from collections.abc import Callable

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.deliveries.transactions import ITransactions
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows

_MAX_SECONDS = 60.0
_BROKER_TRANSIT_SECONDS = 5.0


@attrs.define(kw_only=True, eq=False)
class CatchingUp:
    """The first minute after a start or a database outage. Only the timers' thread uses it.

    Attributes:
        timers: Provides the outbox and the clock.
        transactions: Runs the query.
        reads_outbox: Whether this process has the relay role, and thus the permission.
        is_receiving: Returns whether the broker's consumer is ready, if there is one.
        monotonic: The clock.
    """

    timers: TimerRows
    transactions: ITransactions
    reads_outbox: bool
    is_receiving: Callable[[], bool] | None
    monotonic: Callable[[], float] = time.monotonic
    _began_at: float = attrs.field(init=False)
    _behind_at: float = attrs.field(default=-math.inf, init=False)

    def __attrs_post_init__(self) -> None:
        self._began_at = self.monotonic()

    def begin_after_outage(self) -> None:
        """Note that the database is available again."""
        self._began_at = self.monotonic()
        self._behind_at = self._began_at

    def is_in_progress(self) -> bool:
        """Return whether events from the downtime may still be on their way to the sagas."""
        now = self.monotonic()
        if now - self._began_at > _MAX_SECONDS:
            return False
        if self._is_behind(dt.timedelta(seconds=now - self._began_at)):
            self._behind_at = now
            return True
        return self.is_receiving is not None and now < self._behind_at + _BROKER_TRANSIT_SECONDS

    def _is_behind(self, elapsed: dt.timedelta) -> bool:
        if self.is_receiving is not None and not self.is_receiving():
            return True
        has_unsent_rows = functools.partial(self._has_unsent_rows, older_than=elapsed)
        return self.reads_outbox and self.transactions.read(has_unsent_rows)

    def _has_unsent_rows(self, connection: sa.Connection, older_than: dt.timedelta) -> bool:
        outbox = self.timers.store.table.c
        is_older = outbox.created_at < self.timers.database_time(connection) - older_than
        # Literal values, which match the partial index.
        is_unsent = sa.text("status IN ('PENDING', 'PROCESSING')")
        query = sa.select(outbox.id).where(is_unsent, is_older).limit(1)
        return connection.scalar(query) is not None
