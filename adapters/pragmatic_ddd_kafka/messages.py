"""Events as records of Kafka, and back: CloudEvents in binary mode.

value           the stored payload, byte for byte
key             the aggregate's id: its events share a partition, in order
content-type    the attribute ``datacontenttype``
ce_...          the other attributes of the wire format, one header each
"""

from collections.abc import Sequence
from typing import Final, Self

import attrs
from confluent_kafka import Message

from pragmatic_ddd.application.events import (
    EVERYBODY,
    Addressee,
    ReceivedEvent,
    attributes_of,
    received_event,
)
from pragmatic_ddd.application.events.wire_format import (
    ATTRIBUTES,
    DATACONTENTTYPE,
    DEAD_LETTER_AT,
    DEFAULT_SOURCE,
    TYPE,
)
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_kafka.errors import RefusedMessageError

Place = tuple[str, int]
"""A partition: its topic and number."""


@attrs.frozen
class Position:
    """Where the consumers of a partition go on.

    Attributes:
        offset: Of the next record.
        leader_epoch: Of the record before it: after the loss of a leader it tells whether what
            was consumed is still what lies there; ``None`` where it is not known.
    """

    offset: int
    leader_epoch: int | None = None


@attrs.frozen(kw_only=True)
class OutgoingRecord:
    """A record to be sent.

    Attributes:
        topic: Where it goes.
        key: What chooses the partition; any one, where ``None``.
        value: Its content.
        headers: Names and values, in order.
    """

    topic: str
    key: bytes | None
    value: bytes | None = attrs.field(repr=False)
    headers: Sequence[tuple[str, bytes | None]] = attrs.field(default=(), repr=False)


@attrs.frozen
class Delivery:
    """Where the broker has stored a record.

    Attributes:
        topic: The topic.
        partition: Number of the partition.
        offset: Its place there; ``None`` where the broker knew a resend by its number, and did
            not say.
    """

    topic: str
    partition: int
    offset: int | None

    @classmethod
    def of(cls, message: Message) -> Self:
        """Return what a delivery report says."""
        offset = message.offset()
        is_known = offset is not None and offset >= 0
        return cls(message.topic() or "", message.partition() or 0, offset if is_known else None)

    def __str__(self) -> str:
        place = f"{self.topic}/{self.partition}"
        return place if self.offset is None else f"{place}@{self.offset}"


@attrs.frozen(kw_only=True)
class ReceivedRecord:
    """A record that was received.

    Attributes:
        topic: Where it lies.
        partition: Number of the partition.
        offset: Its place there.
        key: What chose the partition, if anything did.
        value: Its content; ``None`` is a tombstone.
        headers: Names and values, in order; a name may come more than once.
        timestamp_ms: When it was made, or stored, as the topic is set: milliseconds since 1970;
            ``None`` where it does not say.
        leader_epoch: Which leadership of the partition it was stored in; ``None`` where the
            broker does not say.
        flaw: Why its headers cannot be read, if so; then there are none here.
    """

    topic: str
    partition: int
    offset: int
    key: bytes | None = None
    value: bytes | None = attrs.field(default=None, repr=False)
    headers: Sequence[tuple[str, bytes | None]] = attrs.field(default=(), repr=False)
    timestamp_ms: int | None = None
    leader_epoch: int | None = None
    flaw: str | None = None

    @classmethod
    def of(cls, message: Message) -> Self:
        """Copy what the client has received."""
        _, timestamp = message.timestamp()
        headers: Sequence[tuple[str, bytes | None]] = ()
        flaw = None
        try:
            headers = _encoded(message)
        except (SystemError, UnicodeError) as error:  # a name that is no UTF-8
            flaw = f"its headers cannot be read: {error.__cause__ or error}"
        return cls(
            topic=message.topic() or "",
            partition=message.partition() or 0,
            offset=message.offset() or 0,
            key=message.key(),
            value=message.value(),
            headers=headers,
            timestamp_ms=timestamp if timestamp > 0 else None,
            leader_epoch=message.leader_epoch(),
            flaw=flaw,
        )

    @property
    def place(self) -> Place:
        """Its partition."""
        return self.topic, self.partition

    @property
    def next_position(self) -> Position:
        """Where its consumers go on when it is done."""
        return Position(self.offset + 1, self.leader_epoch)

    @property
    def where(self) -> str:
        """Where it lies, for people: unique in the cluster, until its topic is made anew."""
        return f"{self.topic}/{self.partition}@{self.offset}"

    @property
    def identity(self) -> str:
        """Which one it is, for counting its tries."""
        return f"{self.where}/{self.timestamp_ms}"


def _encoded(message: Message) -> list[tuple[str, bytes | None]]:
    headers = message.headers() or []
    pairs = headers.items() if isinstance(headers, dict) else headers
    return [(name, value.encode() if isinstance(value, str) else value) for name, value in pairs]


PREFIX: Final = "ce_"
CONTENT_TYPE: Final = "content-type"

_HEADER_OF: Final = {name: PREFIX + name for name in ATTRIBUTES} | {DATACONTENTTYPE: CONTENT_TYPE}
_ATTRIBUTE_OF: Final = {header: name for name, header in _HEADER_OF.items()}


def outgoing(
    message: OutboxMessage,
    topic: str,
    addressee: Addressee = EVERYBODY,
    *,
    source: str = DEFAULT_SOURCE,
) -> OutgoingRecord:
    """Return the record for an event.

    Args:
        message: The event as it was stored.
        topic: Where it goes.
        addressee: Whom it is for.
        source: Who sends it: a URI reference.

    Raises:
        RefusedMessageError: A text in it cannot be written in UTF-8.
    """
    attributes = attributes_of(message, addressee, source=source)
    try:
        return OutgoingRecord(
            topic=topic,
            key=message.aggregate_id.encode(),
            value=message.payload,
            headers=[(_HEADER_OF[name], value.encode()) for name, value in attributes.items()],
        )
    except UnicodeEncodeError as error:
        raise RefusedMessageError(
            f"{error.object!r}: half a surrogate is no character, and cannot be sent"
        ) from error


def event_type_of(record: ReceivedRecord) -> str:
    """Return the stable name of the event in a record; empty if no header has it.

    Raises:
        EventDeserializationError: Whether it is one cannot be read, ever.
    """
    if record.flaw is not None:
        raise EventDeserializationError("", "headers", f"record {record.where}: {record.flaw}")
    wanted = _HEADER_OF[TYPE]
    values = [value for name, value in record.headers if name == wanted and value]
    return values[-1].decode(errors="replace") if values else ""


def received(record: ReceivedRecord) -> ReceivedEvent:
    """Return what a record says of the event in it; of headers that come twice the last counts.

    Raises:
        EventDeserializationError: A header does not say what it should, or there is no value.
    """
    attributes: dict[str, str] = {}
    redriven = False
    for header, value in record.headers:
        name = _ATTRIBUTE_OF.get(header)
        if name is not None and value is not None:
            attributes[name] = _text(record, header, value)
        elif header == DEAD_LETTER_AT:
            redriven = True
    return received_event(
        attributes,
        record.value or b"",
        where=f"record {record.where}",
        topic=record.topic,
        redriven=redriven,
    )


def _text(record: ReceivedRecord, header: str, value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError as error:
        reason = f"record {record.where}: no UTF-8: {error}"
        raise EventDeserializationError(
            event_type_of(record), f"headers[{header!r}]", reason
        ) from error
