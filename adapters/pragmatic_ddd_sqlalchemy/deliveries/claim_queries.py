"""The queries with which a claim finds one subscriber's due queues and unqueued deliveries."""

import datetime as dt
from collections.abc import Sequence
from typing import Any, NamedTuple

import sqlalchemy as sa

from pragmatic_ddd.application.durable.config import MAX_BATCH_SIZE
from pragmatic_ddd.ports.deliveries import MAX_CLAIM_BYTES, ClaimRequest
from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.deliveries.fairness import LINE_END, LINE_START
from pragmatic_ddd_sqlalchemy.deliveries.unqueued import UnqueuedRow
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.rows import JOB_BACKDATING_SECONDS, ClaimRow, QueueRow
from pragmatic_ddd_sqlalchemy.durable.tables import DUE_INDEX, UNQUEUED_INDEX, DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import TABLE, column_names
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import time_parameter
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql

_MAX_SUBSCRIBERS = 250  # PostgreSQL rejects over 1,664 columns in a result, and SQLite over 2,000

_OF_SUBSCRIBER = "consumer_group = :group AND subscriber = :subscriber AND event_type IN ({names})"
_QUEUES = f"FROM {{indexed}} WHERE {_OF_SUBSCRIBER}"
_UNQUEUED = f"FROM {{unqueued}} WHERE {_OF_SUBSCRIBER} AND claim_at IS NOT NULL"

LOCK_DUE = f"""SELECT {", ".join(column_names(QueueRow))} {_QUEUES} AND due_at <= :until
ORDER BY due_at LIMIT :limit {{skip_locked}}"""
LOCK_NOT_IN_LINE = LOCK_DUE.replace("ORDER BY", "AND due_at >= :line_end ORDER BY")
FRONT = f"""SELECT due_at {_QUEUES} AND due_at >= :line_start AND due_at < :line_end
ORDER BY due_at LIMIT 1"""
LOCK_FRONT = f"{FRONT} {{skip_locked}}"
LOCK_DUE_UNQUEUED = f"""SELECT {", ".join(column_names(UnqueuedRow))} {_UNQUEUED}
AND claim_at <= :until ORDER BY claim_at LIMIT :limit {{skip_locked}}"""

_FIRST_QUEUE = f"(SELECT due_at {_QUEUES} AND due_at IS NOT NULL ORDER BY due_at LIMIT 1)"
_FIRST_JOB = f"(SELECT claim_at {_UNQUEUED} ORDER BY claim_at LIMIT 1)"
_NEXT_DUE = f"SELECT {_FIRST_QUEUE}, {_FIRST_JOB}"

# It reads all that a claim needs, so that a single job takes few round trips. The exception is a
# payload so large that a full claim of them could exceed the byte limit.
_JOB_COLUMNS = {*column_names(ClaimRow), *column_names(UnqueuedRow)} - {"payload"}
LOCK_DUE_JOBS = f"""SELECT {", ".join(sorted(_JOB_COLUMNS))}, {{payload_bytes}} AS payload_bytes,
CASE WHEN {{payload_bytes}} <= {MAX_CLAIM_BYTES // MAX_BATCH_SIZE} THEN payload END AS payload,
(SELECT 1 FROM {{table}} AS q WHERE q.queue_key = t.queue_key) AS has_queue,
{_FIRST_QUEUE} AS first_queue_at,
(SELECT claim_at {_UNQUEUED} AND claim_at > :until ORDER BY claim_at LIMIT 1) AS next_job_at
{_UNQUEUED} AND claim_at <= :until
AND ({_FIRST_QUEUE} <= :until AND {{first_queue_with_lead}} <= {_FIRST_JOB}) IS NOT TRUE
ORDER BY claim_at LIMIT :limit {{skip_locked}}"""  # noqa: S608  # built from the constants above
_ANY_RUNNING = f"""SELECT (SELECT 1 {_QUEUES} AND due_at > :until AND claimed > 0 LIMIT 1),
(SELECT 1 {_UNQUEUED} AND claim_at > :until AND claim_token IS NOT NULL LIMIT 1)"""
_ANY_WORK = f"""SELECT
(SELECT 1 {_QUEUES} AND due_at IS NOT NULL AND (claimed > 0 OR due_at <= :until) LIMIT 1),
(SELECT 1 {_UNQUEUED} AND (claim_token IS NOT NULL OR claim_at <= :until) LIMIT 1)"""
# Not a correlated subquery, for which MySQL would sort all queues of a subscriber.
_EARLIEST_DUE = """(SELECT due_at FROM {indexed} WHERE consumer_group = :group
AND subscriber = :{name} AND due_at IS NOT NULL ORDER BY due_at LIMIT 1) AS {name},
(SELECT claim_at FROM {unqueued} WHERE consumer_group = :group
AND subscriber = :{name} AND claim_at IS NOT NULL ORDER BY claim_at LIMIT 1) AS {name}_unqueued"""


class DueTimes(NamedTuple):
    """When a subscriber's first queue and its first unqueued delivery are due, if it has any."""

    queue: dt.datetime | None
    unqueued: dt.datetime | None

    @property
    def first(self) -> dt.datetime | None:
        """The earlier of the two."""
        return min(filter(None, self), default=None)


class ClaimQueries:
    """Runs this module's queries in the caller's transaction."""

    def __init__(self, tables: DurableTables) -> None:
        self._tables = tables
        self._statements: dict[tuple[str, int], TableSql] = {}

    def run(
        self, connection: sa.Connection, text: str, group: Group, request: ClaimRequest
    ) -> sa.CursorResult[*tuple[Any, ...]]:
        """Run a query for the event names of a request."""
        names = {f"name_{index}": name for index, name in enumerate(request.dependencies)}
        times = {"until": group.now, "line_start": LINE_START, "line_end": LINE_END}
        parameters = {
            "group": group.name,
            "subscriber": request.subscriber,
            "limit": request.limit,
            **{name: time_parameter(connection, at) for name, at in times.items()},
            **names,
        }
        return self._statement(text, len(names)).on(connection).execute(connection, parameters)

    def next_due(self, connection: sa.Connection, group: Group, request: ClaimRequest) -> DueTimes:
        """Return the due times for the event names of a request. A lease's end counts too."""
        return _due_times(self.run(connection, _NEXT_DUE, group, request).one())

    def has_work(self, connection: sa.Connection, group: Group, request: ClaimRequest) -> bool:
        """Return whether a delivery is claimed, or is due for a subscriber that is not paused."""
        text = _ANY_WORK if group.is_active(request.subscriber) else _ANY_RUNNING
        return any(self.run(connection, text, group, request).one())

    def earliest_due(
        self, connection: sa.Connection, group: Group, subscribers: Sequence[str]
    ) -> dict[str, DueTimes]:
        """Like ``next_due`` for all event names of several subscribers, in few statements."""
        found = {}
        for start in range(0, len(subscribers), _MAX_SUBSCRIBERS):
            part = subscribers[start : start + _MAX_SUBSCRIBERS]
            names = {f"name_{index}": subscriber for index, subscriber in enumerate(part)}
            columns = ", ".join(_EARLIEST_DUE.replace("{name}", name) for name in names)
            query = self._statement(f"SELECT {columns}").on(connection)
            row = query.execute(connection, {"group": group.name, **names}).one()
            for index, subscriber in enumerate(part):
                found[subscriber] = _due_times(row[2 * index : 2 * index + 2])
        return found

    def _statement(self, text: str, name_count: int = 0) -> TableSql:
        def completed(backend: Backend) -> str:
            syntax = backend.syntax
            unqueued = syntax.indexed(UNQUEUED_INDEX).replace(TABLE, "{deliveries}")
            # Queues get the lead that the jobs of a small commit have in their claim_at.
            with_lead = syntax.seconds_before(_FIRST_QUEUE, JOB_BACKDATING_SECONDS)
            return (
                text.replace("{first_queue_with_lead}", with_lead)
                .replace("{names}", ", ".join(f":name_{index}" for index in range(name_count)))
                .replace("{indexed}", syntax.indexed(DUE_INDEX))
                .replace("{unqueued}", unqueued)
                .replace("{payload_bytes}", syntax.byte_length("payload"))
                .replace("{skip_locked}", syntax.skip_locked)
            )

        key = text, name_count
        if key not in self._statements:
            others = {"{deliveries}": self._tables.deliveries}
            self._statements[key] = TableSql(self._tables.queues, completed, other_tables=others)
        return self._statements[key]


def _due_times(times: Sequence[Any]) -> DueTimes:
    return DueTimes(*(None if time is None else utc(time) for time in times))
