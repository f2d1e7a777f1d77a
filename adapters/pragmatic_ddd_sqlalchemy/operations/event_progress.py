"""Finds out whether a subscriber has handled an event, and if not, why.

The number of statements does not depend on the number of callers that wait.
"""

import datetime as dt
from collections.abc import Collection, Iterable, Iterator
from typing import Any, TypedDict

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports import OutboxMode, OutboxStatus
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.deliveries.subscriptions import SubscriptionRows
from pragmatic_ddd_sqlalchemy.deliveries.superseding import successor_id
from pragmatic_ddd_sqlalchemy.durable.claim_tokens import lease_extension
from pragmatic_ddd_sqlalchemy.durable.clock import Clock, database_clock
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.rows import UNQUEUED_SEQ, StoredTime
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import column_names
from pragmatic_ddd_sqlalchemy.read_models.states import (
    ReadModelPhase,
    ReadModelStatus,
    read_statuses,
)
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.sagas.handler import early_event_id
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT

_KEYS_PER_STATEMENT = 1000


@attrs.frozen
class AwaitedEvent:
    """An event, and the subscriber that is to handle it.

    Attributes:
        saga_owner_key: The ``owner_key`` of its saga instance, if it can wait for the start.
        may_be_received: Whether the service consumes its name from a topic.
    """

    event_id: str
    subscriber: str
    saga_owner_key: str | None = attrs.field(default=None, eq=False)
    may_be_received: bool = attrs.field(default=False, eq=False)


@attrs.frozen
class Obstacle:
    """Why an event is not handled. Waiting does not remove a permanent obstacle."""

    reason: str
    is_permanent: bool = False


class _Delivery(TypedDict):
    message_id: str
    consumer_group: str
    subscriber: str
    event_type: str
    queue_key: str
    status: str
    last_error: str | None
    due_at: StoredTime


class _OutboxRow(TypedDict):
    id: int
    message_id: str
    aggregate_type: str
    aggregate_id: str
    status: str
    last_error: str | None
    sent_at: StoredTime | None


class _EarlyTimer(TypedDict):
    message_id: str
    kind: str
    aggregate_type: str
    aggregate_id: str
    headers: str


@attrs.frozen(kw_only=True)
class EventProgress:
    """Reads the progress of events in one consumer group.

    Attributes:
        latest_only: The subscribers and event names that have this option.
        read_models: The table of read models, if the application has any.
    """

    store: SqlAlchemyOutboxStore
    tables: DurableTables
    group: str
    latest_only: Collection[tuple[str, str]]
    read_models: sa.Table | None
    clock: Clock = database_clock

    def handled(
        self, connection: sa.Connection, events: Collection[AwaitedEvent]
    ) -> set[AwaitedEvent]:
        """Return the handled events. Superseded events and those of sagas take a second query."""
        deliveries = self._deliveries(connection, events)
        done = {
            event
            for event in events
            if (delivery := deliveries.get(_latest(event, deliveries)))
            and delivery["status"] == DeliveryStatus.DONE
        }
        return done - self._early_timers(connection, done).keys()

    def obstacles(
        self, connection: sa.Connection, events: Collection[AwaitedEvent]
    ) -> dict[AwaitedEvent, Obstacle]:
        """Return an obstacle for each event that is not handled."""
        loads = self._loads(connection)
        # In the order in which events move, so that none is missed between two statements.
        outbox_rows = self._outbox_rows(connection, events)
        blocking_rows = self._blocking_rows(connection, outbox_rows)
        deliveries = self._deliveries(connection, events)
        queue_keys = {delivery["queue_key"] for delivery in deliveries.values()}
        subscriptions = SubscriptionRows(self.tables.subscriptions, self.group, self.clock)
        group = subscriptions.read(connection)
        diagnosis = _Diagnosis(
            progress=self,
            loads=loads,
            outbox_rows={row["message_id"]: row for row in outbox_rows},
            blocking_rows=blocking_rows,
            deliveries=deliveries,
            early=self._early_obstacles(connection, events),
            heads=self._heads(connection, queue_keys),
            claimed=self._claimed(connection, queue_keys, group.now),
            group=group,
        )
        # Last, because the head of a queue follows an event that has finished meanwhile.
        handled = self.handled(connection, events)
        return {event: diagnosis.obstacle(event) for event in events if event not in handled}

    def _early_timers(
        self, connection: sa.Connection, events: Collection[AwaitedEvent]
    ) -> dict[AwaitedEvent, _EarlyTimer]:
        """Return the timers in which events wait for a saga's start. Their deliveries are DONE."""
        columns = self.tables.timers.c
        query = sa.select(*columns[column_names(_EarlyTimer)])
        owner_keys = {event.saga_owner_key for event in events if event.saga_owner_key}
        timers = {
            AwaitedEvent(early_event_id(row["headers"]), row["aggregate_type"]): row
            for row in _rows(connection, query, columns.owner_key, owner_keys)
            if row["kind"] == TimerKind.EARLY  # in SQL, it could select another index
        }
        return {event: timers[event] for event in events if event in timers}

    def _early_obstacles(
        self, connection: sa.Connection, events: Collection[AwaitedEvent]
    ) -> dict[AwaitedEvent, Obstacle]:
        timers = self._early_timers(connection, events)
        # A timer that has fired has a delivery with its own id.
        copies = {
            event: AwaitedEvent(timer["message_id"], event.subscriber)
            for event, timer in timers.items()
        }
        deliveries = self._deliveries(connection, copies.values())
        return {
            event: _of_early_event(timer, deliveries.get(copies[event]))
            for event, timer in timers.items()
        }

    def _loads(self, connection: sa.Connection) -> dict[str, ReadModelStatus]:
        if self.read_models is None:
            return {}
        return read_statuses(connection, self.read_models, self.group)

    def _deliveries(
        self, connection: sa.Connection, events: Collection[AwaitedEvent]
    ) -> dict[AwaitedEvent, _Delivery]:
        """Return all the group's deliveries of these events and of those that supersede them."""
        columns = self.tables.deliveries.c
        query = sa.select(*columns[column_names(_Delivery)])
        found: dict[AwaitedEvent, _Delivery] = {}
        queried: set[str] = set()
        while ids := {_latest(event, found).event_id for event in events} - queried:
            queried |= ids
            for row in _rows(connection, query, columns.message_id, ids):
                if row["consumer_group"] == self.group:  # in SQL, it could select another index
                    found[AwaitedEvent(row["message_id"], row["subscriber"])] = row
        return found

    def _heads(self, connection: sa.Connection, keys: Collection[str]) -> dict[str, _Delivery]:
        delivery = self.tables.deliveries.c
        queue = self.tables.queues.c
        query = sa.select(*delivery[column_names(_Delivery)]).where(
            delivery.queue_key == queue.queue_key, delivery.seq == queue.head
        )
        return {row["queue_key"]: row for row in _rows(connection, query, queue.queue_key, keys)}

    def _claimed(
        self, connection: sa.Connection, keys: Collection[str], now: dt.datetime
    ) -> dict[str, bool]:
        """Return whether the lease has expired, for each of the queues that is claimed."""
        queue = self.tables.queues.c
        query = sa.select(queue.queue_key, queue.claim_token, queue.due_at)
        query = query.where(queue.claim_token.is_not(None))
        delivery = self.tables.deliveries.c
        unqueued = sa.select(
            *delivery["queue_key", "claim_token"], delivery.claim_at.label("due_at")
        )
        unqueued = unqueued.where(delivery.seq == UNQUEUED_SEQ, delivery.claim_token.is_not(None))
        claims = [
            *_rows(connection, unqueued, delivery.queue_key, keys),
            *_rows(connection, query, queue.queue_key, keys),
        ]
        return {
            row["queue_key"]: utc(row["due_at"] or now) - lease_extension(row["claim_token"]) <= now
            for row in claims
        }

    def _outbox_rows(
        self, connection: sa.Connection, events: Collection[AwaitedEvent]
    ) -> list[_OutboxRow]:
        columns = self.store.table.c
        query = sa.select(*columns[column_names(_OutboxRow)])
        ids = {event.event_id for event in events}
        return list(_rows(connection, query, columns.message_id, ids))

    def _blocking_rows(
        self, connection: sa.Connection, rows: Collection[_OutboxRow]
    ) -> list[_OutboxRow]:
        """Return the outbox rows that may block these, oldest first."""
        if self.store.mode is not OutboxMode.RELAY:  # a connector ignores the status
            return []
        pending = [row for row in rows if row["status"] == OutboxStatus.PENDING]
        columns = self.store.table.c
        query = sa.select(*columns[column_names(_OutboxRow)]).where(
            sa.text(backend_of(connection.dialect).operations.is_blocking),
            columns.aggregate_type.in_({row["aggregate_type"] for row in pending}),
        )
        ids = {row["aggregate_id"] for row in pending}
        found = _rows(connection, query, columns.aggregate_id, ids)
        return sorted(found, key=lambda row: row["id"])


@attrs.frozen(kw_only=True)
class _Diagnosis:
    """Explains unhandled events from the rows that were read for them."""

    progress: EventProgress
    loads: dict[str, ReadModelStatus]
    outbox_rows: dict[str, _OutboxRow]
    blocking_rows: list[_OutboxRow]
    deliveries: dict[AwaitedEvent, _Delivery]
    early: dict[AwaitedEvent, Obstacle]
    heads: dict[str, _Delivery]
    claimed: dict[str, bool]
    group: Group

    def obstacle(self, event: AwaitedEvent) -> Obstacle:
        load = self.loads.get(event.subscriber)
        if load is None or load.phase is ReadModelPhase.READY:
            return self._of_event(event)
        reason = f"the read model {load.summary}"
        if load.phase is ReadModelPhase.LOADING:  # the load replaces its dead letters too
            return Obstacle(reason)
        return _prefixed(reason, self._of_event(event))

    def _of_event(self, event: AwaitedEvent) -> Obstacle:
        if event in self.early:
            return self.early[event]
        latest = _latest(event, self.deliveries)
        if latest in self.deliveries:
            found = self._of_delivery(self.deliveries[latest], dependents=())
        else:
            found = self._of_undelivered(latest)
        if latest == event:
            return found
        return _prefixed(f"event {latest.event_id} has superseded it and is not handled", found)

    def _of_undelivered(self, event: AwaitedEvent) -> Obstacle:
        row = self.outbox_rows.get(event.event_id)
        if row is None:
            reason = "it is not in the outbox: it is uncommitted, rolled back or purged"
            if event.may_be_received:
                return Obstacle(f"{reason}, or has not arrived from another service")
            return Obstacle(reason, is_permanent=True)
        if row["status"] != OutboxStatus.SENT:
            return self._of_unsent(row)
        if row["sent_at"] is not None and utc(row["sent_at"]) >= UNCONFIRMED_AT:
            return Obstacle("no relay has confirmed yet that the connector has read it")
        if event.may_be_received:
            return Obstacle(
                f"it was published, but no consumer of group {self.group.name!r} has stored it"
            )
        return Obstacle("it was published before the subscriber existed, or its delivery is purged")

    def _of_unsent(self, row: _OutboxRow) -> Obstacle:
        if row["status"] == OutboxStatus.SKIPPED:
            return Obstacle(_with_error("it was skipped in the outbox", row), is_permanent=True)
        earlier = (
            other
            for other in self.blocking_rows
            if other["id"] < row["id"]
            and other["aggregate_type"] == row["aggregate_type"]
            and other["aggregate_id"] == row["aggregate_id"]
        )
        first = next(earlier, row)
        subject = _subject(row, first)
        if first["status"] == OutboxStatus.FAILED:
            reason = _with_error(f"{subject} is a dead letter in the outbox", first)
            return Obstacle(reason, is_permanent=True)
        if first["last_error"]:
            return Obstacle(_with_error(f"{subject} could not be published yet", first))
        return Obstacle(f"{subject} is in the outbox, and no relay has published it yet")

    def _of_delivery(self, delivery: _Delivery, dependents: Collection[str]) -> Obstacle:
        if delivery["status"] == DeliveryStatus.SKIPPED:
            return Obstacle(_with_error("it was skipped", delivery), is_permanent=True)
        name = delivery["subscriber"]
        head = self.heads.get(delivery["queue_key"], delivery)
        subject = _subject(delivery, head)
        if head["status"] == DeliveryStatus.FAILED:
            may_be_superseded = (
                head["message_id"] != delivery["message_id"]
                and (name, head["event_type"]) in self.progress.latest_only
            )
            reason = _with_error(f"{subject} is a dead letter", head)
            return Obstacle(reason, is_permanent=not may_be_superseded)
        of_dependencies = [
            _prefixed(
                f"subscriber {dependency['subscriber']!r} must handle it first",
                self._of_delivery(dependency, [*dependents, name]),
            )
            for dependency in self._unfinished_dependencies(delivery)
            if dependency["subscriber"] not in dependents  # two releases can register a cycle
        ]
        if of_dependencies:
            return max(of_dependencies, key=lambda obstacle: obstacle.is_permanent)
        return Obstacle(self._pause(name) or self._delay(subject, head))

    def _unfinished_dependencies(self, delivery: _Delivery) -> Iterator[_Delivery]:
        for registration in self.group.registrations(delivery["event_type"]):
            if registration.subscriber != delivery["subscriber"]:
                continue
            for name in registration.depends_on:
                found = self.deliveries.get(AwaitedEvent(delivery["message_id"], name))
                if found and found["status"] not in (DeliveryStatus.DONE, DeliveryStatus.SKIPPED):
                    yield found

    def _pause(self, subscriber: str) -> str | None:
        if self.group.is_paused(subscriber):
            return "the subscriber is paused"
        if self.group.probe_at(subscriber):
            return "an error in pause_on has paused the subscriber"
        return None

    def _delay(self, subject: str, head: _Delivery) -> str:
        due_in = max(utc(head["due_at"]) - self.group.now, dt.timedelta()).total_seconds()
        if self.claimed.get(head["queue_key"]):
            return f"{subject} was claimed by a worker whose lease has expired, and needs another"
        if head["queue_key"] in self.claimed:
            return f"{subject} is claimed by a worker that has not finished it"
        if head["status"] == DeliveryStatus.RETRYING:
            return _with_error(f"{subject} is due for a retry in {due_in:.1f} s", head)
        if due_in:
            return f"{subject} is delayed for another {due_in:.1f} s"
        return (
            f"{subject} is not claimed: the subscriber has a backlog or a rate limit, or no "
            "process runs it"
        )


def _of_early_event(timer: _EarlyTimer, delivery: _Delivery | None) -> Obstacle:
    if delivery is not None and delivery["status"] == DeliveryStatus.FAILED:
        return Obstacle(_with_error("it is a dead letter", delivery), is_permanent=True)
    return Obstacle(
        "it waits as an early event, because the saga has not started for the key "
        f"{timer['aggregate_id']!r}"
    )


def _latest(event: AwaitedEvent, deliveries: dict[AwaitedEvent, _Delivery]) -> AwaitedEvent:
    """Return the last known event that supersedes this one, or else the event itself."""
    seen = set()
    while event in deliveries and event not in seen:
        seen.add(event)
        delivery = deliveries[event]
        successor = successor_id(delivery["last_error"])
        if successor and delivery["status"] == DeliveryStatus.SKIPPED:
            event = AwaitedEvent(successor, event.subscriber)
    return event


def _rows(
    connection: sa.Connection,
    query: sa.Select[Any],
    column: sa.ColumnElement[str],
    keys: Iterable[str],
) -> Iterator[Any]:
    ordered = sorted(keys)
    for start in range(0, len(ordered), _KEYS_PER_STATEMENT):
        is_listed = column.in_(ordered[start : start + _KEYS_PER_STATEMENT])
        yield from connection.execute(query.where(is_listed)).mappings().all()


def _subject(row: _Delivery | _OutboxRow, first: _Delivery | _OutboxRow) -> str:
    if first["message_id"] == row["message_id"]:
        return "it"
    return f"the earlier event {first['message_id']} of its aggregate"


def _with_error(reason: str, row: _Delivery | _OutboxRow) -> str:
    return f"{reason} ({row['last_error']})" if row["last_error"] else reason


def _prefixed(prefix: str, obstacle: Obstacle) -> Obstacle:
    return attrs.evolve(obstacle, reason=f"{prefix}: {obstacle.reason}")
