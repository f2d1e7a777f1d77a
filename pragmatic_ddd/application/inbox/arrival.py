"""Extracts the identity and sequence position that an inbox needs from an event and its message."""

import attrs

from pragmatic_ddd.application.event_origin import origin_of
from pragmatic_ddd.domain.entity import is_part_of_key
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.ports import message_headers
from pragmatic_ddd.ports.event_place import BEFORE_ALL, EventPlace
from pragmatic_ddd.ports.inbox import Arrival, EventGap
from pragmatic_ddd.ports.outbox_message import OutboxMessage

_NO_MESSAGE = "the event did not come from a message, so its aggregate type is unknown"
_NO_TYPE = "the message has no aggregate type"
_NO_VERSION = (
    "the event has no version: it was stored by a recorder or its aggregate is unversioned"
)


def arrival_of(event: DomainEvent, subscriber: str) -> Arrival:
    """Return the ``Arrival`` that describes an event to an inbox.

    The predecessor's position comes from a message header. Without the header, it is known only
    if the predecessor belongs to the same aggregate version.
    """
    message = origin_of(event)
    if message is None:
        return _unplaced(event, subscriber, "", _NO_MESSAGE)
    if not message.aggregate_type:
        return _unplaced(event, subscriber, "", _NO_TYPE)
    if not message.aggregate_version:
        return _unplaced(event, subscriber, message.aggregate_type, _NO_VERSION)
    try:
        place = EventPlace(
            epoch=_epoch(message), version=message.aggregate_version, index=message.event_index
        )
        previous = _previous(message, place)
    except ValueError as error:
        return _unplaced(event, subscriber, message.aggregate_type, str(error))
    return Arrival(
        subscriber=subscriber,
        message_id=event.event_id,
        aggregate_type=message.aggregate_type,
        aggregate_id=message.aggregate_id,
        place=place,
        previous=previous,
        redriven=is_redriven(event),
    )


def is_redriven(event: DomainEvent) -> bool:
    """Return whether the event is a dead letter that is being delivered again."""
    message = origin_of(event)
    return message is not None and message.headers.get(message_headers.REDRIVEN) == "true"


def fetched_arrival_of(event: DomainEvent, gap: EventGap) -> Arrival:
    """Return the ``Arrival`` for an event that was fetched to fill a gap.

    If the event has no message, its aggregate type and epoch are inferred from the gap, and its
    predecessor is known only within the same aggregate version.
    """
    subscriber, known = gap.arrival.subscriber, gap.arrival
    if origin_of(event) is not None:
        return arrival_of(event, subscriber)
    if not event.aggregate_version:
        return _unplaced(event, subscriber, known.aggregate_type, _NO_VERSION)
    version, index = event.aggregate_version, event.event_index
    place = EventPlace(epoch=_epoch_of_missing(version, index, gap), version=version, index=index)
    is_same = is_part_of_key(event.aggregate_id, known.aggregate_id)
    return Arrival(
        subscriber=subscriber,
        message_id=event.event_id,
        aggregate_type=known.aggregate_type,
        aggregate_id=known.aggregate_id if is_same else event.aggregate_id,
        place=place,
        previous=_within_version(place),
    )


def _epoch_of_missing(version: int, index: int, gap: EventGap) -> int:
    """Infer an epoch. Events up to the last missing position share that position's epoch."""
    place, last_missing = gap.arrival.place, gap.arrival.previous
    if last_missing is not None and (version, index) <= (last_missing.version, last_missing.index):
        return last_missing.epoch
    return 0 if place is None else place.epoch


def _unplaced(
    event: DomainEvent, subscriber: str, aggregate_type: str, unplaced_because: str
) -> Arrival:
    return Arrival(
        subscriber=subscriber,
        message_id=event.event_id,
        aggregate_type=aggregate_type,
        aggregate_id=event.aggregate_id,
        unplaced_because=unplaced_because,
        redriven=is_redriven(event),
    )


def _epoch(message: OutboxMessage) -> int:
    text = message.headers.get(message_headers.AGGREGATE_EPOCH, "0")
    if text.isascii() and text.isdigit() and len(text) < len(str(2**31)):
        return int(text)
    raise ValueError(
        f"header {message_headers.AGGREGATE_EPOCH} = {text!r:.60}: "
        "expected a non-negative integer of at most 9 digits"
    )


def _previous(message: OutboxMessage, place: EventPlace) -> EventPlace | None:
    text = message.headers.get(message_headers.PREVIOUS_PLACE)
    if text is None:
        return _within_version(place)
    header = f"header {message_headers.PREVIOUS_PLACE} = {text!r:.60}"
    try:
        previous = EventPlace.parse(text, epoch=place.epoch)
    except ValueError as error:
        raise ValueError(f"{header}: {error}") from error
    if previous.version == BEFORE_ALL.version:
        return BEFORE_ALL
    if previous < place:
        return previous
    if not place.epoch:
        raise ValueError(f"{header}: expected a position before {place}")
    # The predecessor is the last event of an earlier aggregate with the same id.
    return EventPlace.parse(text, epoch=place.epoch - 1)


def _within_version(place: EventPlace) -> EventPlace | None:
    """Return the preceding position in the same version, or ``None`` for its first event."""
    return attrs.evolve(place, index=place.index - 1) if place.index else None
