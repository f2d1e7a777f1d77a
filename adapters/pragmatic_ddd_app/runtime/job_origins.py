"""Warns of jobs from the broker that were enqueued in another database.

Staging and production, or two shards, may share a topic by mistake. A job then runs with a session
of a database that knows nothing of it.
"""

import datetime as dt
import math
import threading
import time
from collections.abc import Collection, Iterable

import sqlalchemy as sa

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.logs.log_fields import message_fields
from pragmatic_ddd.application.payloads import occurred_at_in
from pragmatic_ddd.domain import Job
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable
from pragmatic_ddd_sqlalchemy.store.sibling_tables import outbox_names, schema_indexes
from pragmatic_ddd_sqlalchemy.tables import outbox_table

_logger = get_logger(__name__)
_misuse = MisuseLog(__name__)

_LOOKUP_INTERVAL_SECONDS = 60.0


class JobOrigins:
    """Looks up a sample of the received jobs in the outbox tables. Thread-safe."""

    def __init__(self, wiring: Wiring, group: str, served_elsewhere: Collection[str]) -> None:
        self._wiring = wiring
        self._group = group
        self._started_at = dt.datetime.now(dt.UTC)
        self._retention = wiring.relay_config.retention
        self._lock = threading.Lock()
        self._job_names: dict[str, str] = {}  # by name and alias
        for job in wiring.messaging.events:
            names = {job.event_type, *job.event_aliases}
            if issubclass(job, Job) and names.isdisjoint(served_elsewhere):
                self._job_names |= dict.fromkeys(names, job.event_type)
        self._next_lookups = dict.fromkeys(self._job_names.values(), -math.inf)

    def check(self, events: Iterable[ReceivedEvent], subscribed: Collection[str]) -> None:
        """Check the events that were stored for a subscriber. Never raises, because they were."""
        for event in events:
            event_type = event.message.event_type
            name = self._job_names.get(event_type)
            if name is None or time.monotonic() < self._next_lookups[name]:
                continue
            # The messages of a topic with its own format come from other systems.
            if event_type in subscribed and event.topic not in self._wiring.messaging.formats:
                try:
                    self._check_job(name, event)
                except Exception as error:  # noqa: BLE001  # the subscriber reports a bad payload
                    _logger.debug(
                        "cannot look up job %s in the outbox: %r",
                        name,
                        error,
                        extra=message_fields(event.message),
                    )

    def _check_job(self, name: str, event: ReceivedEvent) -> None:
        # An older job's row may be gone after a purge, or after the restore of a backup.
        oldest = max(self._started_at, dt.datetime.now(dt.UTC) - self._retention)
        if self._created_at(event.message) < oldest or not self._take_lookup(name):
            return
        if self._is_in_outbox(event.message):
            return
        self._next_lookups[name] = math.inf
        _misuse.always("job-from-other-database").warn(
            "job %s, which group %s has received from topic %s, is not in this database's outbox, "
            "so it was enqueued in another database. It still runs here. Give each database that "
            "runs jobs, such as staging or a shard, its own topic. If this is intended, add %s to "
            "durable.served-elsewhere",
            name,
            self._group,
            event.topic,
            name,
            extra=message_fields(event.message),
        )

    def _created_at(self, message: OutboxMessage) -> dt.datetime:
        if text := occurred_at_in(message.payload):  # so that a backlog is not decoded twice
            return dt.datetime.fromisoformat(text)
        return self._wiring.outbox.encoding.decode(message).occurred_at

    def _take_lookup(self, name: str) -> bool:
        with self._lock:
            now = time.monotonic()
            if now < self._next_lookups[name]:
                return False
            self._next_lookups[name] = now + _LOOKUP_INTERVAL_SECONDS
            return True

    def _is_in_outbox(self, message: OutboxMessage) -> bool:
        found: list[bool] = []
        self._wiring.limited_store().inspect(
            lambda connection: found.append(self._search(connection, message.message_id))
        )
        return any(found)

    def _search(self, connection: sa.Connection, message_id: str) -> bool:
        own = self._wiring.store.table
        if _has_row(connection, own, message_id):
            return True
        for name in outbox_names(schema_indexes(own, connection)) - {own.name}:
            other = if_readable(outbox_table(sa.MetaData(), name, own.schema), connection)
            if other is not None and _has_row(connection, other, message_id):
                return True
        return False


def _has_row(connection: sa.Connection, outbox: sa.Table, message_id: str) -> bool:
    query = sa.select(outbox.c.id).where(outbox.c.message_id == message_id)
    return connection.execute(query).first() is not None
