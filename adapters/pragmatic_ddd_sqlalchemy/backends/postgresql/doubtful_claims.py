"""Releases the claims of statements whose response was lost.

The server commits a single statement even if its client has given up. No worker would know of the
claimed queues, which would wait until their lease has expired.
"""

import contextlib
import datetime as dt
import math
import time
from collections.abc import Iterator, Sequence

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.rows import QueueRow
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows, column_names

# Behind a pooler, a statement that was waiting for a lock can commit after its own retry.
_WATCH_SECONDS = 5.0


class DoubtfulClaims:
    """The claim tokens of one process's failed statements. Thread-safe."""

    def __init__(self, tables: DurableTables, lease: dt.timedelta) -> None:
        self._queues = tables.queues
        self._deliveries = tables.deliveries
        self._lease = lease
        self._watched_until: dict[str, float] = {}

    def __bool__(self) -> bool:
        return bool(self._watched_until)

    @contextlib.contextmanager
    def watching(self, claim_token: str) -> Iterator[None]:
        """Remember the token if the block fails, unless the server has rejected the statement."""
        try:
            yield
        except BaseException as error:
            if not isinstance(error, DBAPIError) or error.connection_invalidated:
                self._watched_until[claim_token] = math.inf
            raise

    def unqueued_keys(self, connection: sa.Connection, group: Group) -> Sequence[str]:
        """Return the queue keys of the unqueued deliveries that have one of the tokens."""
        columns = self._deliveries.c
        query = sa.select(columns.queue_key).where(
            columns.consumer_group == group.name,
            columns.subscriber.in_(group.subscribers),
            columns.claim_at.between(group.now, group.now + self._lease),
            columns.claim_token.in_(list(self._watched_until.copy())),
        )
        return connection.scalars(query).all()

    def lock(self, connection: sa.Connection, group: Group) -> Sequence[QueueRow]:
        """Lock and return the queues that have one of the tokens."""
        watched = self._watched_until.copy()
        columns = self._queues.c
        query = sa.select(*(columns[name] for name in column_names(QueueRow))).where(
            columns.consumer_group == group.name,
            columns.subscriber.in_(group.subscribers),
            columns.due_at.between(group.now, group.now + self._lease),
            columns.claim_token.in_(list(watched)),
        )
        queues = as_rows(QueueRow, connection.execute(query.with_for_update(skip_locked=True)))
        now = time.monotonic()
        for token, until in watched.items():
            if until <= now:
                self._watched_until.pop(token, None)
            else:
                self._watched_until[token] = min(until, now + _WATCH_SECONDS)
        return queues
