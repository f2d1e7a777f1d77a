"""Moves the offset and the slot of an idle connector on PostgreSQL, which streams no other commits.

Normally the connector emits a logical message, which needs no table and no privilege. But every
logical slot of the database receives it, and another Debezium connector would stop at it unless it
has a topic for such messages. So where there is another slot, the connector emits nothing, and the
``relay`` role inserts and deletes an outbox row instead, which is routed to the heartbeat topic.

Other readers of the outbox's changes see these rows, whose event type is ``cdc heartbeat``.
"""

import math
import time
import uuid

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_cdc.transaction_log import TableName, write
from pragmatic_ddd_cdc.transforms import HEARTBEAT_TYPE
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore

_logger = get_logger(__name__)

HAS_OTHER_SLOT = (
    "EXISTS (SELECT FROM pg_replication_slots "
    "WHERE database = current_database() AND slot_name <> {name})"
)

_IDLE_SECONDS = 10.0
_INSERT = """
INSERT INTO {table} (message_id, aggregate_type, aggregate_id, event_index, event_type,
    event_version, payload, headers, status, attempts, failures, due_at, created_at)
VALUES ('{id}', '{type}', '{type}', 0, '{type}', 1, '{{}}', '{{}}', 'SKIPPED', 0, 0, now(), now())
"""
_DELETE = "DELETE FROM {table} WHERE message_id = '{id}'"


def heartbeat_query(name: str) -> str:
    """Return the connector's ``heartbeat.action.query``."""
    has_other_slot = HAS_OTHER_SLOT.format(name=f"'{name}'")
    return f"SELECT pg_logical_emit_message(true, 'heartbeat', '') WHERE NOT {has_other_slot}"


@attrs.define(eq=False)
class RowHeartbeat:
    """The heartbeat of the ``relay`` role. Not thread-safe."""

    store: SqlAlchemyOutboxStore
    _written_at: float = attrs.field(default=-math.inf, init=False)
    _has_failed: bool = attrs.field(default=False, init=False)

    def beat(self, table: TableName, *, is_awaited: bool) -> None:
        """Write a row: at once if rows wait for the offset, and otherwise every ten seconds."""
        is_urgent = is_awaited and not self._has_failed
        if not is_urgent and time.monotonic() < self._written_at + _IDLE_SECONDS:
            return
        self._written_at = time.monotonic()
        names = {"table": table.quoted(), "id": uuid.uuid4(), "type": HEARTBEAT_TYPE}
        try:
            write(self.store, _INSERT.format(**names), _DELETE.format(**names))
        except OutboxStoreError as error:
            if not self._has_failed:
                _logger.warning(
                    "cannot write a heartbeat to %s, so the connector's slot retains WAL while "
                    "there are no events; the relay role needs INSERT and DELETE: %s",
                    *(table, error),
                )
            self._has_failed = True
        else:
            self._has_failed = False
