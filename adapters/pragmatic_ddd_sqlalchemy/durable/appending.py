"""Appends received events to the queues of their subscribers.

One statement locks or creates the queues, in the order of their keys, and reserves the sequence
numbers. After a rebalance, two processes may append overlapping batches. The second waits for that
lock, violates the unique key, and starts again without the events that the first has stored.
"""

import datetime as dt
import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import cast

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd.ports.consumer import Addressee, ReceivedEvent
from pragmatic_ddd.ports.deliveries import DeliveryStatus, Registration
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_sqlalchemy.connections.limits import check_packet_size
from pragmatic_ddd_sqlalchemy.dialects.batch_sql import BatchSql, column_names, time_text
from pragmatic_ddd_sqlalchemy.durable.deduplication import Deduplicator
from pragmatic_ddd_sqlalchemy.durable.late_copies import LateCopies
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryMessage, QueueKey
from pragmatic_ddd_sqlalchemy.durable.subscriptions import Group
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables, hashed_key
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from pragmatic_ddd_sqlalchemy.rows import row_of

_logger = logging.getLogger(__name__)

# Below the length at which a batch is split, which would encode it again.
_CHUNK_CHARACTERS = 200_000
_ROW_CHARACTERS = 700


class _QueueTail(QueueKey):
    tail: int


class _NewQueue(QueueKey):
    consumer_group: str
    subscriber: str
    event_type: str
    due_at: str
    head: int
    tail: int
    claimed: int


class _NewDelivery(DeliveryMessage):
    consumer_group: str
    subscriber: str
    topic: str
    queue_key: str
    seq: int
    status: str
    attempts: int
    failures: int
    takeovers: int
    is_started: int
    created_at: str
    due_at: str
    status_at: str


class Appender:
    """Inserts deliveries in the caller's transaction."""

    def __init__(
        self, tables: DurableTables, deduplicator: Deduplicator, outbox: sa.Table | None
    ) -> None:
        self._outbox = outbox
        self._table = tables.deliveries
        queues = BatchSql(tables.queues)
        deliveries = BatchSql(tables.deliveries)
        self._deduplicator = deduplicator
        self._reserve = queues.insert(" ".join(column_names(_NewQueue)), or_add_to="tail")
        self._tails = queues.select(_QueueTail, by="queue_key")
        self._insert = deliveries.insert(" ".join(column_names(_NewDelivery)))

    def append(
        self, connection: sa.Connection, group: Group, events: Sequence[ReceivedEvent]
    ) -> dict[str, list[str]]:
        """See ``IDeliveryStore.store``. A concurrent duplicate raises ``IntegrityError``."""
        names = {event.message.event_type for event in events}
        registered = {name: found for name in names if (found := group.registrations(name))}
        wanted = [event for event in events if event.message.event_type in registered]
        rows = list(self._new_rows(connection, group, wanted, registered))
        self._number(connection, rows)
        for chunk in _chunks(rows):
            self._insert.execute(connection, chunk)
        return {
            name: [registration.subscriber for registration in registrations]
            for name, registrations in registered.items()
        }

    def _new_rows(
        self,
        connection: sa.Connection,
        group: Group,
        events: Sequence[ReceivedEvent],
        registered: Mapping[str, Sequence[Registration]],
    ) -> Iterator[_NewDelivery]:
        messages = [event.message for event in events]
        columns = [_columns_of(connection, message) for message in messages]
        known = self._deduplicator.read(connection, group.name, messages)
        late_copies = LateCopies(connection, self._table, self._outbox)
        late_copies.find_resent(messages)
        now = time_text(connection, group.now)
        for index, (event, values) in enumerate(zip(events, columns, strict=True)):
            addressee = event.addressee
            registrations = _addressed(registered[event.message.event_type], addressee)
            # Distinct times make claims follow the order of arrival.
            arrived_at = group.now - dt.timedelta(microseconds=len(events) - index)
            for registration, message, is_repeated in known.recipients(event, registrations):
                subscriber = registration.subscriber
                key = _queue_key(group.name, registration, message)
                is_for_all = addressee.subscriber is None
                if is_for_all and late_copies.is_late(message, key, is_repeated=is_repeated):
                    _logger.warning(
                        "event %s has been sent again, and is withheld from subscriber %r, which "
                        "already has later events of its aggregate",
                        message.message_id,
                        subscriber,
                    )
                    continue
                # The broker has already delayed a copy from before the switch to durable=True.
                has_waited = addressee.consumer_group and addressee.subscriber == subscriber
                is_delayed = registration.delay and not has_waited
                due_at = group.now + registration.delay if is_delayed else arrived_at
                yield {
                    **(values if message is event.message else _columns_of(connection, message)),
                    "consumer_group": group.name,
                    "subscriber": subscriber,
                    "topic": event.topic,
                    "queue_key": key,
                    "seq": 0,  # set once its queue is locked
                    "status": DeliveryStatus.PENDING.value,
                    "attempts": 0,
                    "failures": 0,
                    "takeovers": 0,
                    "is_started": 0,
                    "created_at": now,
                    "due_at": time_text(connection, due_at),
                    "status_at": now,
                }

    def _number(self, connection: sa.Connection, rows: Sequence[_NewDelivery]) -> None:
        """Lock the queues, and set each row's ``seq``."""
        queues: dict[str, _NewQueue] = {}
        for row in rows:
            if row["queue_key"] not in queues:
                queues[row["queue_key"]] = _empty_queue(row)
            queues[row["queue_key"]]["tail"] += 1
        self._reserve.execute(connection, [queues[key] for key in sorted(queues)])
        found = self._tails.fetch(connection, [QueueKey(queue_key=key) for key in queues])
        tails = {queue["queue_key"]: queue["tail"] for queue in found}
        for row in reversed(rows):
            tails[row["queue_key"]] -= 1
            row["seq"] = tails[row["queue_key"]]


def _empty_queue(first: _NewDelivery) -> _NewQueue:
    return _NewQueue(
        queue_key=first["queue_key"],
        consumer_group=first["consumer_group"],
        subscriber=first["subscriber"],
        event_type=first["event_type"],
        due_at=first["due_at"],
        head=0,
        tail=0,
        claimed=0,
    )


def _columns_of(connection: sa.Connection, message: OutboxMessage) -> DeliveryMessage:
    try:
        if message.aggregate_type:
            row = row_of(message)
        else:  # it was published without an outbox
            row = row_of(attrs.evolve(message, aggregate_type="-")) | {"aggregate_type": ""}
        check_packet_size(connection, [row])
    except RefusedByDatabaseError as error:
        raise EventDeserializationError(message.event_type, "", str(error)) from error
    return cast("DeliveryMessage", row)


def _addressed(registered: Sequence[Registration], addressee: Addressee) -> Sequence[Registration]:
    if addressee.subscriber is None:
        return registered
    names = {addressee.subscriber}
    for _ in () if addressee.only_this else registered:  # one level of dependents each time
        names |= {
            registration.subscriber
            for registration in registered
            if not names.isdisjoint(registration.depends_on)
        }
    return [registration for registration in registered if registration.subscriber in names]


def _queue_key(group: str, registration: Registration, message: OutboxMessage) -> str:
    scope = message.aggregate if registration.is_ordered else (message.message_id,)
    return hashed_key(group, registration.subscriber, *scope)


def _chunks(rows: Sequence[_NewDelivery]) -> Iterator[Sequence[_NewDelivery]]:
    start = 0
    size = 0
    for index, row in enumerate(rows):
        length = len(row["payload"] or "") + len(row["headers"] or "") + _ROW_CHARACTERS
        if size and size + length > _CHUNK_CHARACTERS:
            yield rows[start:index]
            start = index
            size = 0
        size += length
    yield rows[start:]
