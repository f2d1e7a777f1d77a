"""Keeps a scheduled job from silently replacing an unrelated one.

A job's key identifies its timer. But copies of a job without a key share the generated one, and
tenants with separate schemas may use the same ids as keys.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

import attrs
import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.logs.log_fields import message_fields
from pragmatic_ddd.domain.events import generate_job_key, is_default_job_key
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.timers import TimerChange
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import Values

_misuse = MisuseLog(__name__)

# A stored format: see ADR 0040.
JOB_TIMER = "job"  # a job replaces or cancels the timer with this name

_KEYS_PER_QUERY = 500


class _ITimerRows(Protocol):
    """What jobs need of ``TimerRows``, which owns ``ScheduledJobs``."""

    tables: DurableTables

    def key_of(self, owner: tuple[str, str]) -> str: ...

    def put(
        self, connection: sa.Connection, rows: Sequence[Values], *, replace: bool = True
    ) -> None: ...


class ScheduledJobs:
    """The rules for the timers of jobs.

    Attributes:
        propagate: The headers that tell tenants apart.
    """

    def __init__(self, timers: _ITimerRows) -> None:
        self.propagate: Sequence[str] = ()
        self._timers = timers
        self._misuse = _misuse.scoped()

    def add_without_replacing(self, connection: sa.Connection, rows: Sequence[Values]) -> None:
        """Insert jobs without a key. One whose generated key is taken gets a new one.

        Inserting before reading also detects a copy in a concurrent transaction.
        """
        if not rows:
            return
        timers = self._timers
        timers.put(connection, rows, replace=False)
        stored_ids = self._read(connection, "message_id", [row["owner_key"] for row in rows])
        repeated = []
        for row in rows:
            if stored_ids.get(row["owner_key"]) != row["message_id"]:
                key = generate_job_key(str(row["message_id"]))
                owner_key = timers.key_of((str(row["aggregate_type"]), key))
                repeated.append({**row, "aggregate_id": key, "owner_key": owner_key})
        timers.put(connection, repeated)

    def check_tenants(self, connection: sa.Connection, changes: Sequence[TimerChange]) -> None:
        """Warn once for each class of job that replaces the job of another tenant."""
        if not (self.propagate and connection.get_execution_options().get("schema_translate_map")):
            return
        jobs = [
            (self._timers.key_of(change.owner), job)
            for change in changes
            if (job := _job_in(change)) is not None
            and not is_default_job_key(job.aggregate_id)
            and not self._misuse.has_logged("job-key-without-tenant", job.event_type)
        ]
        stored = self._read(connection, "headers", [owner_key for owner_key, _ in jobs])
        waiting = {owner_key: _parsed_headers(text) for owner_key, text in stored.items()}
        for owner_key, job in jobs:
            self._compare(job, waiting.get(owner_key, {}))
            waiting[owner_key] = job.headers

    def _compare(self, job: OutboxMessage, replaced: Mapping[str, str]) -> None:
        for header in self.propagate:
            values = {job.headers.get(header), replaced.get(header)} - {None}
            if len(values) > 1:
                self._misuse.once("job-key-without-tenant", job.event_type).warn(
                    "job %s with the key %r replaces a waiting job that has another value in the "
                    "header %r. All tenants share the keys of jobs: include the tenant in the key, "
                    'as in aggregate_id=f"{tenant}/{id}"',
                    job.event_type,
                    job.aggregate_id,
                    header,
                    extra=message_fields(job),
                )

    def _read(
        self, connection: sa.Connection, column: str, owner_keys: Sequence[object]
    ) -> dict[object, str | None]:
        """Return a column of the waiting jobs, by ``owner_key``."""
        columns = self._timers.tables.timers.c
        query = sa.select(columns.owner_key, columns[column]).where(columns.name == JOB_TIMER)
        found: dict[object, str | None] = {}
        for start in range(0, len(owner_keys), _KEYS_PER_QUERY):
            batch = owner_keys[start : start + _KEYS_PER_QUERY]
            rows = connection.execute(query.where(columns.owner_key.in_(batch)))
            found.update((owner_key, value) for owner_key, value in rows)
        return found


def with_distinct_keys(changes: Sequence[TimerChange]) -> Iterator[TimerChange]:
    """Yield a transaction's changes, with a new key for each repetition of a job without a key."""
    taken: set[tuple[str, str]] = set()
    for change in changes:
        job = _job_in(change)
        if job is None or not is_default_job_key(job.aggregate_id):
            taken.discard(change.owner)  # a cancellation frees the key
            yield change
        elif change.owner in taken:
            job = with_own_key(job)
            yield attrs.evolve(change, owner=(job.event_type, job.aggregate_id), message=job)
        else:
            taken.add(change.owner)
            yield change


def with_own_key(message: OutboxMessage) -> OutboxMessage:
    """Give a job without a key a generated key that no copy has. Other messages are unchanged.

    Under one key, copies would block each other, or with ``latest_only`` be skipped.
    """
    if message.aggregate_type != message.event_type or not is_default_job_key(message.aggregate_id):
        return message
    key = generate_job_key(message.message_id)
    return message if key == message.aggregate_id else attrs.evolve(message, aggregate_id=key)


def owners_to_keep(changes: Sequence[TimerChange]) -> set[tuple[str, str]]:
    """Return the owners whose stored timers these changes must not replace."""
    owners = {change.owner for change in changes if _job_in(change) is not None}
    cancelled = {change.owner for change in changes if change.message is None}
    return {owner for owner in owners - cancelled if is_default_job_key(owner[1])}


def _job_in(change: TimerChange) -> OutboxMessage | None:
    message = change.message
    if message is None or change.name != JOB_TIMER or message.event_type != change.owner[0]:
        return None
    return message


def _parsed_headers(text: str | None) -> Mapping[str, str]:
    """Parse stored headers. An unreadable row must not fail the commit that replaces it."""
    with contextlib.suppress(ValueError):
        if isinstance(headers := json.loads(text or "{}"), dict):
            return {name: str(value) for name, value in headers.items()}
    return {}
