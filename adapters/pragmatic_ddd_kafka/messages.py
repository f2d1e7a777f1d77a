"""Converts events to and from Kafka records, as CloudEvents in binary mode.

::

    value           the serializer's output, byte for byte
    key             the aggregate id, which selects the partition
    content-type    the attribute datacontenttype
    ce_...          one header for each other attribute
"""

from collections.abc import Sequence
from typing import Final, Self, cast

import attrs
from confluent_kafka import Message

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.events import (
    EVERYBODY,
    Addressee,
    ReceivedEvent,
    attributes_and_body,
    received_event,
)
from pragmatic_ddd.application.events.formats import restored, without_redrive_mark
from pragmatic_ddd.application.events.wire_format import (
    ATTRIBUTES,
    DATACONTENTTYPE,
    DEAD_LETTER_AT,
    DEFAULT_SOURCE,
    TYPE,
)
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd.ports.foreign_message import ForeignMessage
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_kafka.errors import RejectedMessageError

PartitionId = tuple[str, int]  # topic and partition number

PREFIX: Final = "ce_"
CONTENT_TYPE: Final = "content-type"

_HEADER_OF: Final = {name: PREFIX + name for name in ATTRIBUTES} | {DATACONTENTTYPE: CONTENT_TYPE}
_ATTRIBUTE_OF: Final = {header: name for name, header in _HEADER_OF.items()}


@attrs.frozen(kw_only=True)
class OutgoingRecord:
    """A record to send. The key selects its partition, unless that is given (not -1)."""

    topic: str
    key: bytes | None
    value: bytes | None = attrs.field(repr=False)
    headers: Sequence[tuple[str, bytes | None]] = attrs.field(default=(), repr=False)
    partition: int = -1


@attrs.frozen
class RecordLocation:
    """The location of a stored record. The offset is ``None`` for a deduplicated resend."""

    topic: str
    partition: int
    offset: int | None

    @classmethod
    def of(cls, message: Message) -> Self:
        """Convert a delivery report."""
        offset = message.offset()
        is_known = offset is not None and offset >= 0
        return cls(message.topic() or "", message.partition() or 0, offset if is_known else None)

    def __str__(self) -> str:
        partition_id = f"{self.topic}/{self.partition}"
        return partition_id if self.offset is None else f"{partition_id}@{self.offset}"


@attrs.frozen(kw_only=True)
class ReceivedRecord:
    """A received record.

    Attributes:
        topic: The topic.
        partition: The partition number.
        offset: The offset.
        key: The key, if any.
        value: The value, or ``None`` for a tombstone.
        headers: The headers, in order. Names may repeat.
        timestamp_ms: The record's timestamp in Unix milliseconds, if it has one.
        leader_epoch: The leader epoch in which it was stored, if known.
        flaw: The error from decoding the headers, which are then empty.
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
        """Convert a polled message."""
        _, timestamp = message.timestamp()
        headers: Sequence[tuple[str, bytes | None]] = ()
        flaw = None
        try:
            # The stub also lists the types that only a producer accepts.
            headers = cast("list[tuple[str, bytes | None]]", message.headers() or ())
        except (SystemError, UnicodeError) as error:  # a name that is not UTF-8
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
    def partition_id(self) -> PartitionId:
        """Its partition."""
        return self.topic, self.partition

    @property
    def where(self) -> str:
        """The record's location for logs and errors. Unique unless the topic is recreated."""
        return f"{self.topic}/{self.partition}@{self.offset}"

    @property
    def identity(self) -> str:
        """The id under which the record's attempts are counted."""
        return f"{self.where}/{self.timestamp_ms}"


def outgoing(
    message: OutboxMessage,
    topic: str,
    addressee: Addressee = EVERYBODY,
    *,
    source: str = DEFAULT_SOURCE,
) -> OutgoingRecord:
    """Return the record for an event, or raise ``RejectedMessageError`` for invalid text."""
    attributes, body = attributes_and_body(message, addressee, source=source)
    try:
        return OutgoingRecord(
            topic=topic,
            key=message.aggregate_id.encode(),
            value=body,
            headers=[(_HEADER_OF[name], value.encode()) for name, value in attributes.items()],
        )
    except UnicodeEncodeError as error:
        raise RejectedMessageError(
            f"{short_repr(error.object)} contains a lone surrogate and cannot be encoded as UTF-8"
        ) from error


def event_type_of(record: ReceivedRecord) -> str:
    """Return the stable name of the event in a record; empty if no header has it.

    Raises:
        EventDeserializationError: The headers cannot be decoded.
    """
    if record.flaw is not None:
        raise EventDeserializationError("", "headers", f"record {record.where}: {record.flaw}")
    wanted = _HEADER_OF[TYPE]
    for name, value in reversed(record.headers):
        if name == wanted and value:
            return value.decode(errors="replace")
    return ""


def received(record: ReceivedRecord) -> ReceivedEvent:
    """Parse a record's attributes. If a header repeats, the last value is used.

    Raises:
        EventDeserializationError: A header is invalid, or the record has no value.
    """
    attributes: dict[str, str] = {}
    redriven = False
    for header, value in record.headers:
        name = _ATTRIBUTE_OF.get(header)
        if name is not None and value is not None:
            try:
                attributes[name] = value.decode()
            except UnicodeDecodeError as error:
                reason = f"record {record.where}: invalid UTF-8: {error}"
                raise EventDeserializationError(
                    event_type_of(record), f"headers[{header!r}]", reason
                ) from error
        elif header == DEAD_LETTER_AT:
            redriven = True
    return received_event(
        attributes,
        record.value or b"",
        where=f"record {record.where}",
        topic=record.topic,
        redriven=redriven,
    )


def header_of(attribute: str) -> str:
    """Return the name of the header for a CloudEvents attribute."""
    return _HEADER_OF.get(attribute, PREFIX + attribute)


def as_foreign(record: ReceivedRecord) -> ForeignMessage:
    """Return a record as a decoder receives it."""
    texts = {name: (value or b"").decode(errors="replace") for name, value in record.headers}
    body = record.value or b""
    message = ForeignMessage(
        body=without_redrive_mark(body) if DEAD_LETTER_AT in texts else body,
        topic=record.topic,
        id=record.identity,
        key=(record.key or b"").decode(errors="replace"),
        headers={name: text for name, text in texts.items() if is_foreign_header(name)},
    )
    return restored(
        message, {name: texts[header] for header, name in _ATTRIBUTE_OF.items() if header in texts}
    )


def is_foreign_header(name: str) -> bool:
    """Return whether a header is neither a prefixed attribute nor part of a dead letter."""
    return not name.startswith((PREFIX, "dead_letter_"))
