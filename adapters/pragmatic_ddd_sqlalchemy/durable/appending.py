"""Appends received events to the queues of their subscribers.

One statement locks or creates the queues, in the order of their keys, and reserves the sequence
numbers. After a rebalance, two processes may append overlapping batches. The second waits for that
lock, violates the unique key, and starts again without the events that the first has stored.
"""

import datetime as dt
import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd.ports.consumer import Addressee, ReceivedEvent
from pragmatic_ddd.ports.deliveries import DeliveryStatus, Registration
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_sqlalchemy.connections.limits import check_packet_size
from pragmatic_ddd_sqlalchemy.dialects.batch_sql import BatchSql, time_text
from pragmatic_ddd_sqlalchemy.durable.subscriptions import Group
from pragmatic_ddd_sqlalchemy.durable.tables import MESSAGE_INDEX, DurableTables, hashed_key
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from pragmatic_ddd_sqlalchemy.rows import row_of

_logger = logging.getLogger(__name__)

_NEW = {
    "status": DeliveryStatus.PENDING.value,
    **dict.fromkeys(("attempts", "failures", "takeovers", "is_started"), 0),
}
_COPIED_TO_QUEUE = ("queue_key", "consumer_group", "subscriber", "event_type", "due_at")
# Below the length at which a batch is split, which would encode it again.
_CHUNK_CHARACTERS = 200_000
_ROW_CHARACTERS = 700

_Row = dict[str, Any]


class Appender:
    """Inserts deliveries in the caller's transaction."""

    def __init__(self, tables: DurableTables) -> None:
        self._table = tables.deliveries
        queues, deliveries = BatchSql(tables.queues), BatchSql(tables.deliveries)
        self._stored = deliveries.select(
            "message_id consumer_group subscriber", by="message_id", index=MESSAGE_INDEX
        )
        self._reserve = queues.insert(
            " ".join([*_COPIED_TO_QUEUE, "head", "tail", "claimed"]), or_add_to="tail"
        )
        self._tails = queues.select("queue_key tail", by="queue_key")
        omitted = ("id", "last_error", "traceback", "saga_key")
        self._insert = deliveries.insert(
            " ".join(one.name for one in tables.deliveries.c if one.name not in omitted)
        )

    def append(
        self, connection: sa.Connection, group: Group, events: Sequence[ReceivedEvent]
    ) -> dict[str, list[str]]:
        """See ``IDeliveryStore.store``. A concurrent duplicate raises ``IntegrityError``."""
        names = {one.message.event_type for one in events}
        registered = {name: found for name in names if (found := group.registrations(name))}
        wanted = [one for one in events if one.message.event_type in registered]
        rows = list(self._new_rows(connection, group, wanted, registered))
        self._number(connection, rows)
        for chunk in _chunks(rows):
            self._insert.execute(connection, chunk)
        return {name: [one.subscriber for one in found] for name, found in registered.items()}

    def _new_rows(
        self,
        connection: sa.Connection,
        group: Group,
        events: Sequence[ReceivedEvent],
        registered: Mapping[str, Sequence[Registration]],
    ) -> Iterator[_Row]:
        columns = [_columns_of(connection, one.message) for one in events]
        stored: dict[str, set[str]] = {}
        ids = [{"message_id": one.message.message_id} for one in events]
        for found in self._stored.fetch(connection, ids):
            if found["consumer_group"] == group.name:
                stored.setdefault(found["message_id"], set()).add(found["subscriber"])
        now = time_text(connection, group.now)
        shared = _NEW | {"consumer_group": group.name, "created_at": now, "status_at": now}
        for index, (event, values) in enumerate(zip(events, columns, strict=True)):
            message, addressee = event.message, event.addressee
            is_repeated = message.message_id in stored and addressee.subscriber is None
            known = stored.setdefault(message.message_id, set())
            # Distinct times make claims follow the order of arrival.
            arrived_at = group.now - dt.timedelta(microseconds=len(events) - index)
            for one in _addressed(registered[message.event_type], addressee):
                key = _queue_key(group.name, one, message)
                if one.subscriber in known or (
                    is_repeated and self._is_overtaken(connection, key, message, one)
                ):
                    continue
                known.add(one.subscriber)
                # The broker has already delayed a copy from before the switch to durable=True.
                has_waited = addressee.consumer_group and addressee.subscriber == one.subscriber
                due_at = group.now + one.delay if one.delay and not has_waited else arrived_at
                yield {
                    **values,
                    **shared,
                    "subscriber": one.subscriber,
                    "topic": event.topic,
                    "queue_key": key,
                    "due_at": time_text(connection, due_at),
                }

    def _is_overtaken(
        self, connection: sa.Connection, key: str, message: OutboxMessage, one: Registration
    ) -> bool:
        """Return whether a new subscriber already has a later event than this redelivered one."""
        if message.aggregate_version is None:
            return False
        columns = self._table.c
        position = sa.tuple_(columns.aggregate_version, columns.event_index)
        is_later = position > (message.aggregate_version, message.event_index)
        query = sa.select(columns.id).where(columns.queue_key == key, is_later).limit(1)
        if connection.execute(query).first() is None:
            return False
        _logger.warning(
            "event %s first arrived before subscriber %r existed, which already has later events "
            "of its aggregate; this copy is ignored",
            *(message.message_id, one.subscriber),
        )
        return True

    def _number(self, connection: sa.Connection, rows: Sequence[_Row]) -> None:
        """Lock the queues, and set each row's ``seq``."""
        queues: dict[str, _Row] = {}
        for row in rows:
            if (queue := queues.get(row["queue_key"])) is None:
                queue = queues[row["queue_key"]] = {name: row[name] for name in _COPIED_TO_QUEUE}
                queue.update(head=0, tail=0, claimed=0)
            queue["tail"] += 1
        self._reserve.execute(connection, [queues[key] for key in sorted(queues)])
        found = self._tails.fetch(connection, [{"queue_key": key} for key in queues])
        tails = {one["queue_key"]: one["tail"] for one in found}
        for row in reversed(rows):
            row["seq"] = tails[row["queue_key"]] = tails[row["queue_key"]] - 1


def _columns_of(connection: sa.Connection, message: OutboxMessage) -> _Row:
    try:
        if message.aggregate_type:
            row = row_of(message)
        else:  # it was published without an outbox
            row = row_of(attrs.evolve(message, aggregate_type="-")) | {"aggregate_type": ""}
        check_packet_size(connection, [row])
    except RefusedByDatabaseError as error:
        raise EventDeserializationError(message.event_type, "", str(error)) from error
    return row


def _addressed(registered: Sequence[Registration], addressee: Addressee) -> Sequence[Registration]:
    if addressee.subscriber is None:
        return registered
    names = {addressee.subscriber}
    for _ in () if addressee.only_this else registered:  # one level of dependents each time
        names |= {one.subscriber for one in registered if not names.isdisjoint(one.depends_on)}
    return [one for one in registered if one.subscriber in names]


def _queue_key(group: str, one: Registration, message: OutboxMessage) -> str:
    scope = message.aggregate if one.is_ordered else (message.message_id,)
    return hashed_key(group, one.subscriber, *scope)


def _chunks(rows: Sequence[_Row]) -> Iterator[Sequence[_Row]]:
    start = size = 0
    for index, row in enumerate(rows):
        length = len(row["payload"]) + len(row["headers"]) + _ROW_CHARACTERS
        if size and size + length > _CHUNK_CHARACTERS:
            yield rows[start:index]
            start, size = index, 0
        size += length
    yield rows[start:]
