"""Stores jobs without a key for their subscribers, in the transaction that enqueues them.

That transaction locks only the rows that it inserts, so it blocks no worker and no other writer.
The deliveries have no queue row; see ``unqueued``. The outbox rows are SENT from the start, and
serve the job's history.
"""

import datetime as dt
import threading
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, TypedDict

import sqlalchemy as sa

from pragmatic_ddd.application.outbox.config import LARGE_COMMIT_SIZE
from pragmatic_ddd.domain.events import default_job_key
from pragmatic_ddd.domain.identifiers import derived_uuid7_text, uuid7_text
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd.ports.outbox_message import OutboxMessage, OutboxStatus
from pragmatic_ddd_sqlalchemy.backends.interfaces.shortcuts import IJobInsert, JobSubscription
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of, transactions_of
from pragmatic_ddd_sqlalchemy.connections.limits import check_character_set, check_packet_size
from pragmatic_ddd_sqlalchemy.connections.rollbacks import check_not_rolled_back
from pragmatic_ddd_sqlalchemy.durable.new_rows import NewDelivery
from pragmatic_ddd_sqlalchemy.durable.rows import (
    JOB_BACKDATING_SECONDS,
    UNQUEUED_SEQ,
    DeliveryMessage,
    StoredTime,
    owner_of_key,
)
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables, hashed_key
from pragmatic_ddd_sqlalchemy.errors import translated
from pragmatic_ddd_sqlalchemy.primitives.sql import Values, as_rows, column_names, schema_of
from pragmatic_ddd_sqlalchemy.rows import row_of, utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql, time_text
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql, database_time

# An older id may be that of a job whose outbox row is purged, and which a sender would deduplicate.
_MAX_ID_AGE = dt.timedelta(minutes=10)
_BACKDATING = dt.timedelta(seconds=JOB_BACKDATING_SECONDS)
_UUID_LENGTH = 36
_UUID_VERSION_INDEX = 14

_SUBSCRIPTIONS = """SELECT subscriber, event_type, is_ordered, is_job, delay_ms, {now} AS clock,
{session} AS session_name FROM {table} WHERE consumer_group = :group AND event_type IN ({names})
AND {reads_current_rows}"""
_SENT_COLUMNS = "status attempts failures due_at created_at sent_at receipt"


class _Subscription(TypedDict):
    subscriber: str
    event_type: str
    is_ordered: int
    is_job: int
    delay_ms: int
    clock: StoredTime
    session_name: str


class StoredJobs(NamedTuple):
    """The jobs that a transaction has stored, and the subscribers that have got any."""

    messages: Sequence[OutboxMessage]
    subscribers: Collection[str]


class JobInsert:
    """Stores the jobs of one outbox for one consumer group. Thread-safe.

    Args:
        engine: The application's engine.
        outbox: Its outbox table.
        tables: Its durable tables.
        group: The group for which the outbox's senders store deliveries.
    """

    def __init__(
        self, engine: sa.Engine, outbox: sa.Table, tables: DurableTables, group: str
    ) -> None:
        self._engine = engine
        self._outbox = outbox
        self._tables = tables
        self._group = group
        self._session_name: str | None = None
        self._last_lender_id = ""
        self._lock = threading.Lock()
        self._queries: dict[int, TableSql] = {}
        backend = backend_of(engine.dialect)
        self._session_sql = backend.deliveries.session_name
        self._reads_current_rows = backend.deliveries.reads_current_rows
        shortcut = backend.shortcuts.insert_jobs or _InsertInSteps
        self._rows: IJobInsert = shortcut(outbox, tables, group)

    def verify(self, connection: sa.Connection) -> None:
        """Store a made-up job to check the grants and the tables. The caller must roll back."""
        name = uuid7_text()
        message = OutboxMessage(
            message_id=name,
            aggregate_type=name,
            aggregate_id=default_job_key(name),
            aggregate_version=None,
            event_index=0,
            event_type=name,
            event_version=1,
            payload=b"{}",
            headers={},
        )
        subscription = JobSubscription(subscriber=name, event_type=name, is_ordered=1)
        now = database_time(connection, self._outbox)
        self._rows.insert(connection, [row_of(message)], [subscription], now, _BACKDATING)
        self._session_name = connection.exec_driver_sql(f"SELECT {self._session_sql}").scalar_one()

    def store(
        self,
        connection: sa.Connection,
        messages: Sequence[OutboxMessage],
        declared: Mapping[str, Collection[str]],
        *,
        began_earlier: bool = False,
    ) -> StoredJobs | None:
        """Store the messages that need no sender, if there are any.

        Args:
            connection: The transaction that would otherwise insert them into the outbox.
            messages: All messages of that transaction.
            declared: For each name of a local job, the subscribers that this process knows.
            began_earlier: Whether the transaction began before its ``commit()`` was called.

        Raises:
            OutboxStoreError: The database has failed or refused a job. Roll back.
        """
        self._note_lent_keys(messages)
        jobs = [message for message in messages if _is_job_without_key(message, declared)]
        if not jobs or not self._has_own_tables(connection):
            return None
        with translated(connection, self._outbox):
            check_not_rolled_back(connection)
            check_character_set(connection)
            event_types = {job.event_type for job in jobs}
            found = self._read_subscriptions(connection, event_types, began_earlier=began_earlier)
            # Another role may lack the grants, and another default schema the tables.
            if not found or found[0]["session_name"] != self._session_name:
                return None
            now = utc(found[0]["clock"])
            subscriptions = _immediate(found, declared)
            names = {subscription.event_type for subscription in subscriptions}
            last_old_id = max(derived_uuid7_text(now - _MAX_ID_AGE), self._last_lender_id)
            jobs = [job for job in jobs if job.event_type in names and job.message_id > last_old_id]
            if not jobs:
                return None
            rows = [row_of(job) for job in jobs]
            check_packet_size(connection, rows)
            backdating = _BACKDATING if len(messages) < LARGE_COMMIT_SIZE else dt.timedelta()
            self._rows.insert(connection, rows, subscriptions, now, backdating)
        return StoredJobs(jobs, {subscription.subscriber for subscription in subscriptions})

    def _note_lent_keys(self, messages: Sequence[OutboxMessage]) -> None:
        """A job must not overtake an unsent one that has its key. Remembering one id is enough."""
        for message in messages:
            lender_id = owner_of_key(message.aggregate_id, message.message_id)
            if lender_id is not None and _is_uuid7(lender_id):
                with self._lock:
                    self._last_lender_id = max(self._last_lender_id, lender_id)

    def _has_own_tables(self, connection: sa.Connection) -> bool:
        has_own_schema = schema_of(self._outbox, connection) == schema_of(
            self._outbox, self._engine
        )
        return has_own_schema and connection.engine.pool is self._engine.pool

    def _read_subscriptions(
        self, connection: sa.Connection, event_types: Collection[str], *, began_earlier: bool
    ) -> list[_Subscription]:
        """Read them in every commit, because a worker may just have added a subscriber.

        It finds none if the snapshot could lack such a subscriber, or if the read would lock them.
        """
        table = self._tables.subscriptions
        names = {f"name_{index}": name for index, name in enumerate(event_types)}
        if len(names) not in self._queries:
            listed = ", ".join(f":{name}" for name in names)
            fragments = {
                "session": self._session_sql,
                "names": listed,
                "reads_current_rows": self._reads_current_rows,
            }
            self._queries[len(names)] = TableSql(table, _SUBSCRIPTIONS, fragments)
        # SQLite cannot wait for the write lock once it has read.
        transactions_of(connection.dialect).take_write_lock(connection, table)
        query = self._queries[len(names)].on(connection)
        parameters = {"group": self._group, "began_earlier": began_earlier, **names}
        return as_rows(_Subscription, query.execute(connection, parameters))


class _InsertInSteps:
    """Implements ``IJobInsert`` for any database."""

    def __init__(self, outbox: sa.Table, tables: DurableTables, group: str) -> None:
        self._group = group
        message_columns = " ".join(column_names(DeliveryMessage))
        delivery_columns = " ".join(column_names(NewDelivery))
        self._insert_sent = BatchSql(outbox).insert(f"{message_columns} {_SENT_COLUMNS}")
        self._insert_unqueued = BatchSql(tables.deliveries).insert(f"{delivery_columns} claim_at")

    def insert(
        self,
        connection: sa.Connection,
        jobs: Sequence[Values],
        subscriptions: Sequence[JobSubscription],
        now: dt.datetime,
        backdating: dt.timedelta,
    ) -> None:
        stored_at = time_text(connection, now)
        sent = {
            "status": OutboxStatus.SENT.value,
            "attempts": 0,
            "failures": 0,
            "due_at": stored_at,
            "created_at": stored_at,
            "sent_at": stored_at,
            "receipt": STORED_RECEIPT,
        }
        pending = {
            "consumer_group": self._group,
            "topic": "",
            "seq": UNQUEUED_SEQ,
            "status": DeliveryStatus.PENDING.value,
            "attempts": 0,
            "failures": 0,
            "takeovers": 0,
            "is_started": 0,
            "created_at": stored_at,
            "status_at": stored_at,
        }
        deliveries = []
        for index, job in enumerate(jobs):
            # Distinct times make claims follow the order of the jobs.
            due_at = now - dt.timedelta(microseconds=len(jobs) - index)
            deliveries += [
                {
                    **job,
                    **pending,
                    "subscriber": subscription.subscriber,
                    "queue_key": self._queue_key(job, subscription),
                    "due_at": time_text(connection, due_at),
                    "claim_at": time_text(connection, due_at - backdating),
                }
                for subscription in subscriptions
                if subscription.event_type == job["event_type"]
            ]
        self._insert_sent.execute(connection, [{**job, **sent} for job in jobs])
        self._insert_unqueued.execute(connection, deliveries)

    def _queue_key(self, job: Values, subscription: JobSubscription) -> str:
        aggregate = job["aggregate_type"], job["aggregate_id"]
        scope = aggregate if subscription.is_ordered else (job["message_id"],)
        return hashed_key(self._group, subscription.subscriber, *scope)


def _is_job_without_key(message: OutboxMessage, names: Collection[str]) -> bool:
    """Return whether it is one of these jobs, and its key is generated from its own UUIDv7."""
    return (
        message.event_type in names
        and message.aggregate_type == message.event_type
        and message.aggregate_id == default_job_key(message.message_id)
        and _is_uuid7(message.message_id)
    )


def _is_uuid7(text: str) -> bool:
    return len(text) == _UUID_LENGTH and text[_UUID_VERSION_INDEX] == "7"


def _immediate(
    found: Sequence[_Subscription], declared: Mapping[str, Collection[str]]
) -> list[JobSubscription]:
    """Return the subscriptions of the names whose subscribers all exist, and run them at once."""
    immediate = []
    for name in sorted({row["event_type"] for row in found}):
        rows = [row for row in found if row["event_type"] == name]
        is_complete = {row["subscriber"] for row in rows}.issuperset(declared[name])
        if is_complete and all(row["is_job"] and not row["delay_ms"] for row in rows):
            immediate += [
                JobSubscription(row["subscriber"], name, row["is_ordered"]) for row in rows
            ]
    return immediate
