"""The parts of the general path for deliveries that differ between databases."""

import datetime as dt
import math
from abc import abstractmethod
from contextlib import AbstractContextManager
from typing import Protocol

import sqlalchemy as sa

QUEUES_PER_WORKER = 4
_MIN_TIMEOUT = dt.timedelta(seconds=10)
# NOT IN, so that the planner cannot choose the index on the status.
FENCE = "takeovers = :takeovers AND status NOT IN ('DONE', 'SKIPPED', 'FAILED')"
DONE = """SET status = 'DONE', status_at = {now}, seq = NULL, payload = NULL, headers = NULL,
    last_error = NULL, traceback = NULL, saga_key = NULL, claim_token = NULL, claim_at = NULL"""
# IS TRUE keeps the planner from making this a join.
IS_LISTED = "(queue_key || message_id IN (SELECT b.queue_key || b.message_id FROM {})) IS TRUE"
COMPLETED_COLUMNS = "id queue_key message_id"
# In MySQL and SQLite, NULL sorts first and an index ends with the row id. So this reads the last
# unfinished delivery, or else the last finished one. MySQL sorts the whole queue if ORDER BY
# omits a column of the index, or if there is a condition on seq.
HAS_LATER_VERSION = """b.aggregate_version IS NOT NULL AND (
    SELECT {is_later_version} FROM {deliveries} AS d {index} WHERE d.queue_key = b.queue_key
    ORDER BY d.queue_key DESC, d.seq DESC, d.id DESC LIMIT 1
)"""
INSERT_TURN = """
INSERT INTO {table} (consumer_group, subscriber, last_turn_at)
VALUES (:group, :subscriber, '2000-01-01 00:00:00.000000')
"""


class IWrites(Protocol):
    """Begins the write transactions of one delivery store, with an idle limit."""

    def begin(self, connection: sa.Connection) -> AbstractContextManager[object]:
        """Like ``Connection.begin``."""
        return connection.begin()

    def open(self, connection: sa.Connection) -> None:
        """Send the statements that precede the work."""
        return


class IDeliverySql(Protocol):
    """The delivery statements that differ between databases, as texts for a ``TableSql``.

    Attributes:
        has_later_version: Whether the new delivery ``b`` is late; see ``durable.late_events``.
        lock_last_turn: Inserts or locks the row of a rate limit.
        session_name: An expression whose text names the session's role and its default schema.
        reads_current_rows: A condition that holds if a plain read takes no lock, and sees what was
            committed before ``commit()`` was called. ``:began_earlier`` is true if the transaction
            had begun by then.
    """

    has_later_version: str
    lock_last_turn: str
    session_name: str
    reads_current_rows: str

    @abstractmethod
    def complete_batch(self, deliveries: sa.Table) -> str:
        """Return the statement that marks a batch as DONE, and reads it by the primary key."""

    def check_snapshot(self, queues: sa.Table) -> str | None:
        """Return the query for queues that are newer than the snapshot, if a proxy can cause it."""
        return None

    @abstractmethod
    def writes(self, lease: dt.timedelta) -> IWrites:
        """Return the write transactions for a new store."""


def call_timeout(lease: dt.timedelta) -> dt.timedelta:
    """Return how long a transaction waits for the server."""
    return max(lease / 2, _MIN_TIMEOUT)


def idle_seconds(lease: dt.timedelta) -> int:
    """Return how long the server waits for a transaction's client."""
    return math.ceil(call_timeout(lease).total_seconds() / 2)
