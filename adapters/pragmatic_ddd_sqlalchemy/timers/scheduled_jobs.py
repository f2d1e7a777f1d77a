"""Keeps a scheduled job from silently replacing an unrelated one.

A job's key identifies its timer. But copies of a job without a key share the generated one, and
tenants with separate schemas may use the same ids as keys.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

import attrs
import sqlalchemy as sa

from pragmatic_ddd.domain.events import generate_job_key, is_default_job_key
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.timers import TimerChange
from pragmatic_ddd_sqlalchemy.durable.rows import TimerRow
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import Values

TenantSchemas = Mapping[str, str]  # the selected schema, by the name that tables declare

# A stored format: see ADR 0040.
JOB_TIMER = "job"  # a job replaces or cancels the timer with this name
DEFAULT_SCHEMA = ""  # in TenantSchemas, for the tables that declare none

_KEYS_PER_QUERY = 500


class _ITimerRows(Protocol):
    """What jobs need of ``TimerRows``, which owns ``ScheduledJobs``."""

    tables: DurableTables

    def key_of(self, owner: tuple[str, str]) -> str: ...

    def lock(self, connection: sa.Connection, owner_key: str, name: str) -> TimerRow | None: ...

    def put(
        self, connection: sa.Connection, rows: Sequence[Values], *, replace: bool = True
    ) -> None: ...


class ScheduledJobs:
    """The rules for the timers of jobs."""

    def __init__(self, timers: _ITimerRows) -> None:
        self._timers = timers

    def add_without_replacing(self, connection: sa.Connection, rows: Sequence[Values]) -> None:
        """Insert jobs without a key. One whose generated key is taken gets a new one.

        Inserting before reading also detects a copy in a concurrent transaction.
        """
        if not rows:
            return
        timers = self._timers
        timers.put(connection, rows, replace=False)
        stored_ids = self._stored_ids(connection, [row["owner_key"] for row in rows])
        repeated = []
        for row in rows:
            if stored_ids.get(row["owner_key"]) != row["message_id"]:
                key = generate_job_key(str(row["message_id"]))
                owner_key = timers.key_of((str(row["aggregate_type"]), key))
                repeated.append({**row, "aggregate_id": key, "owner_key": owner_key})
        timers.put(connection, repeated)

    def check_tenant(
        self, connection: sa.Connection, timers: Sequence[Values], tenant: TenantSchemas
    ) -> None:
        """Lock these timers, and raise ``UnitOfWorkError`` if one is another tenant's job."""
        for timer in timers:
            if timer["name"] != JOB_TIMER:
                continue
            stored = self._timers.lock(connection, str(timer["owner_key"]), JOB_TIMER)
            if stored is None or stored["tenant_schemas"] is None:
                continue
            for name, schema in json.loads(stored["tenant_schemas"]).items():
                if tenant.get(name, schema) != schema:
                    raise UnitOfWorkError(
                        f"a session of schema {tenant[name]!r} would replace or cancel job "
                        f"{stored['event_type']} with the key {stored['aggregate_id']!r}, which a "
                        f"session of schema {schema!r} has scheduled. All tenants share the keys "
                        'of jobs: include the tenant, as in aggregate_id=f"{tenant}/{id}". If you '
                        "mean that job, use a session that selects its schema or none"
                    )

    def _stored_ids(
        self, connection: sa.Connection, owner_keys: Sequence[object]
    ) -> dict[object, str]:
        """Return the ids of the waiting jobs, by ``owner_key``."""
        columns = self._timers.tables.timers.c
        query = sa.select(columns.owner_key, columns.message_id).where(columns.name == JOB_TIMER)
        found: dict[object, str] = {}
        for start in range(0, len(owner_keys), _KEYS_PER_QUERY):
            batch = owner_keys[start : start + _KEYS_PER_QUERY]
            rows = connection.execute(query.where(columns.owner_key.in_(batch)))
            found.update((owner_key, message_id) for owner_key, message_id in rows)
        return found


def tenant_of(
    connection: sa.Connection, engine: sa.Engine, current_schema: str | None
) -> TenantSchemas:
    """Return the schemas that a connection selects in place of those of the application's engine.

    Args:
        connection: The writer's connection.
        engine: The application's engine, whose own choice can change with a deploy.
        current_schema: What the server reports, which follows ``search_path`` and ``USE``.
    """
    own = engine.get_execution_options().get("schema_translate_map") or {}
    translated = connection.get_execution_options().get("schema_translate_map") or {}
    tenant = {
        name or DEFAULT_SCHEMA: schema
        for name, schema in translated.items()
        if schema and schema != own.get(name, name)
    }
    if current_schema not in (None, connection.dialect.default_schema_name):
        tenant.setdefault(DEFAULT_SCHEMA, current_schema)
    return tenant


def tenant_column(change: TimerChange, tenant: TenantSchemas) -> str | None:
    """Return the ``tenant_schemas`` of a new timer. A generated key belongs to no tenant."""
    job = _job_in(change)
    if not tenant or job is None or is_default_job_key(job.aggregate_id):
        return None
    return json.dumps(tenant)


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
