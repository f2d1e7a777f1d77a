"""Decides which subscribers still need a received event.

A subscriber has one delivery per message id. Different events can share an id, as the broadcasts of
one domain event do. The later one is then stored under an id that is derived from its own id, type
and aggregate, so that its duplicates are dropped too.

The header ``original-event-id`` then holds the received id. Payloads are not compared.
"""

import enum
import functools
import uuid
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple, TypedDict

import attrs
import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog, Report
from pragmatic_ddd.application.logs.log_fields import message_fields
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_sqlalchemy.durable.tables import MESSAGE_INDEX
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql

_misuse = MisuseLog(__name__)

# A stored format: see ADR 0040.
ORIGINAL_ID_HEADER = "original-event-id"

# Part of the stored format: another value would make duplicates look new.
_DERIVED_ID_NAMESPACE = uuid.UUID("5d0c1f0e-7a43-4b6e-9c55-2f1de8a6b7c4")


class Recipient(NamedTuple):
    """A subscriber that lacks an event.

    Attributes:
        registration: Its subscription.
        message: The message to store for it.
        is_repeated: Whether the event has reached the group before.
    """

    registration: Registration
    message: OutboxMessage
    is_repeated: bool


class _StoredEvent(TypedDict):
    message_id: str
    consumer_group: str
    subscriber: str
    event_type: str
    aggregate_type: str
    aggregate_id: str


class _Match(enum.Enum):
    SAME = enum.auto()
    DIFFERENT = enum.auto()
    UNCERTAIN = enum.auto()


class Deduplicator:
    """Reads what a group has stored. Thread-safe.

    Attributes:
        event_names: For each name and alias that this process knows, all names of that event.
        stored: Selects deliveries by message id.
        misuse: Limits the warnings about events that were stored under a derived id.
    """

    def __init__(
        self,
        deliveries: sa.Table,
        event_names: Mapping[str, Collection[str]],
    ) -> None:
        self.event_names = event_names
        self.misuse = _misuse.scoped()
        self.stored = BatchSql(deliveries).select(
            _StoredEvent, by="message_id", index=MESSAGE_INDEX
        )

    def possible_ids(self, messages: Sequence[OutboxMessage]) -> set[str]:
        """Return the message ids under which these events may be stored."""
        message_ids = {message.message_id for message in messages}
        # Always, because the event that had the id first may have been purged.
        for message in messages:
            message_ids.update(self.derived_ids(message))
        return message_ids

    def derived_ids(self, message: OutboxMessage) -> list[str]:
        """Return the id that an event gets under each of its names, if its own is taken."""
        return [_derived_id(message, name) for name in self.names_of(message)]

    def names_of(self, message: OutboxMessage) -> Collection[str]:
        """Return an event's name and aliases."""
        return self.event_names.get(message.event_type, (message.event_type,))


@attrs.define(eq=False)
class KnownEvents:
    """The events under the ids of one batch, including the batch's own earlier events."""

    _deduplicator: Deduplicator
    _connection: sa.Connection
    _group: str
    # By message id and subscriber.
    _events: dict[str, dict[str, _StoredEvent]] = attrs.field(
        factory=lambda: defaultdict(dict), init=False
    )

    def load(self, messages: Sequence[OutboxMessage]) -> None:
        """Read the group's deliveries that may hold these events."""
        message_ids = self._deduplicator.possible_ids(messages)
        keys = [{"message_id": message_id} for message_id in message_ids]
        for row in self._deduplicator.stored.fetch(self._connection, keys):
            if row["consumer_group"] == self._group:
                self._events[row["message_id"]][row["subscriber"]] = row

    def recipients(
        self, event: ReceivedEvent, registrations: Sequence[Registration]
    ) -> Iterator[Recipient]:
        """Yield the subscribers that do not have this event, and note that they now do."""
        message = event.message
        stored = self._events[message.message_id]
        matches = {name: self._compare(event, row) for name, row in stored.items()}
        served = {name for name, match in matches.items() if match is not _Match.DIFFERENT}
        colliding = _with_dependencies(matches.keys() - served, registrations)
        for derived_id in self._deduplicator.derived_ids(message):
            served.update(self._events[derived_id])
        is_repeated = bool(served)
        for registration in registrations:
            subscriber = registration.subscriber
            if matches.get(subscriber) is _Match.UNCERTAIN:
                outcome = "is dropped as a duplicate under another name"
                _warn(_misuse.always("reused-event-id"), message, stored[subscriber], outcome)
            if subscriber in served:
                continue
            copy = _under_derived_id(message) if subscriber in colliding else message
            if subscriber in matches:
                report = self._deduplicator.misuse.once("reused-event-id", "any", every=60)
                _warn(report, message, stored[subscriber], f"is handled as event {copy.message_id}")
            self._add(copy, subscriber)
            yield Recipient(registration, copy, is_repeated)

    def _compare(self, event: ReceivedEvent, stored: _StoredEvent) -> _Match:
        message = event.message
        names = self._deduplicator.event_names
        is_same_type = stored["event_type"] in self._deduplicator.names_of(message)
        if not is_same_type and message.event_type in names and stored["event_type"] in names:
            return _Match.DIFFERENT
        # A copy that is published without an outbox has no aggregate type, and may name only one
        # part of a composite key.
        is_comparable = bool(message.aggregate_type) == bool(stored["aggregate_type"])
        if event.has_stable_aggregate_id and message.aggregate_id != stored["aggregate_id"]:
            return _Match.DIFFERENT if is_comparable else _Match.UNCERTAIN
        is_renamed = is_comparable and message.aggregate_type != stored["aggregate_type"]
        # A name that this process does not know may be an alias in another release.
        return _Match.SAME if is_same_type and not is_renamed else _Match.UNCERTAIN

    def _add(self, message: OutboxMessage, subscriber: str) -> None:
        self._events[message.message_id][subscriber] = {
            "message_id": message.message_id,
            "consumer_group": self._group,
            "subscriber": subscriber,
            "event_type": message.event_type,
            "aggregate_type": message.aggregate_type,
            "aggregate_id": message.aggregate_id,
        }


def _with_dependencies(subscribers: set[str], registrations: Sequence[Registration]) -> set[str]:
    """Add the subscribers that must use the same id, because ``depends_on`` matches by id."""
    if not subscribers:
        return subscribers
    linked = subscribers & {registration.subscriber for registration in registrations}
    for _ in registrations:  # each pass adds at least one level
        for registration in registrations:
            names = {registration.subscriber, *registration.depends_on}
            if not linked.isdisjoint(names):
                linked |= names
    return linked


def _derived_id(message: OutboxMessage, event_name: str) -> str:
    return _id_for(f"{message.message_id}\0{event_name}\0{message.aggregate_id}")


@functools.lru_cache(maxsize=1024)  # storing a batch needs each id twice
def _id_for(identity: str) -> str:
    return str(uuid.uuid5(_DERIVED_ID_NAMESPACE, identity))


def _under_derived_id(message: OutboxMessage) -> OutboxMessage:
    return attrs.evolve(
        message,
        message_id=_derived_id(message, message.event_type),
        headers={**message.headers, ORIGINAL_ID_HEADER: message.message_id},
    )


def _warn(report: Report, message: OutboxMessage, stored: _StoredEvent, outcome: str) -> None:
    report.warn(
        "subscriber %r: %s of aggregate %r has the same id, %r, as the earlier %s of aggregate %r, "
        "and %s. Senders should give each event its own id",
        stored["subscriber"],
        message.event_type,
        f"{message.aggregate_type} {message.aggregate_id}".strip(),
        message.message_id,
        stored["event_type"],
        f"{stored['aggregate_type']} {stored['aggregate_id']}".strip(),
        outcome,
        extra=message_fields(message, stored["subscriber"]),
    )
