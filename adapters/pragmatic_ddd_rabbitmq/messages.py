"""Converts events to and from AMQP messages.

::

    body                 the serializer's output, byte for byte
    routing key, type    the event type
    message_id           the event id
    timestamp            the event's occurred_at
    content_type         the attribute datacontenttype
    headers              CloudEvents 1.0 in binary mode: cloudEvents_id, cloudEvents_type, …
                         and again as ce-id, ce-type, … for the official SDK's RabbitMQ binding
"""

import datetime as dt
import functools
import hashlib
import re
import zlib
from collections.abc import Mapping
from typing import Any, Final

import amqp
import attrs

from pragmatic_ddd._plain_text import escape_controls, shortened
from pragmatic_ddd.application.events import (
    EVERYBODY,
    Addressee,
    ReceivedEvent,
    attributes_and_body,
    received_event,
)
from pragmatic_ddd.application.events.formats import restored
from pragmatic_ddd.application.events.wire_format import (
    CONSUMERGROUP,
    DATACONTENTTYPE,
    DEAD_LETTER_AT,
    DEFAULT_SOURCE,
    ID,
    SOURCE,
    SUBJECT,
    SUBSCRIBER,
    TIME,
    TYPE,
)
from pragmatic_ddd.ports.foreign_message import ForeignMessage
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_rabbitmq.errors import RejectedMessageError
from pragmatic_ddd_rabbitmq.transport import UNREADABLE

PREFIX: Final = "cloudEvents_"  # of CloudEvents' attributes among the headers
SUBSCRIBER_HEADER: Final = PREFIX + SUBSCRIBER

JSON: Final = "application/json"
MAX_NAME_BYTES: Final = 255  # of exchanges, queues, routing keys and message ids

Identity = tuple[str, str, str, object]

_RESERVED: Final = "amq."

SDK_PREFIX: Final = "ce-"  # of the official SDK's RabbitMQ binding

_DELAY_QUEUE: Final = re.compile(r"-delay-[0-9]+$")
_MILLISECONDS: Final = re.compile(r"-?[0-9]{1,13}")
_EPOCH: Final = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_PREFIXES: Final = (PREFIX, "cloudEvents:")  # the specification allows both
DELIVERY_COUNT: Final = "x-delivery-count"  # of quorum queues

# All headers must fit into one frame, so a long value is not sent twice.
_MAX_COPIED_LENGTH: Final = 1024

_PERSISTENT: Final = 2
_FRAME_OVERHEAD_BYTES: Final = 8
# Class, size of the body, property flags, length of the table, delivery mode, time.
_FIXED_BYTES: Final = 12 + 2 + 4 + 1 + 8
_LENGTH_BYTES: Final = 1  # the prefix of a short string
_HEADER_BYTES: Final = _LENGTH_BYTES + 1 + 4  # length of the name, kind of value, its length


@attrs.frozen(kw_only=True)
class OutgoingMessage:
    """A persistent message to publish. ``timestamp`` is in Unix seconds."""

    exchange: str
    routing_key: str
    body: bytes = attrs.field(repr=False)
    message_id: str
    type: str
    headers: Mapping[str, str] = attrs.field(factory=dict, repr=False)
    timestamp: int | None = None
    content_type: str = JSON

    @property
    def destination(self) -> tuple[str, str]:
        """The exchange and routing key."""
        return self.exchange, self.routing_key

    @property
    def identity(self) -> Identity:
        """Identifies the message across retries. Delayed copies of one event differ in it."""
        return identity_of(self.exchange, self.routing_key, self.message_id, self.headers)


def identity_of(
    exchange: str, routing_key: str, message_id: str, headers: Mapping[str, object]
) -> Identity:
    """See ``OutgoingMessage.identity``."""
    # A dead letter keeps the id that its producer chose, which need not be unique.
    copy = headers.get(DEAD_LETTER_AT) or headers.get(SUBSCRIBER_HEADER)
    return exchange, routing_key, message_id, copy


def checked_exchange(name: str) -> str:
    """Validate an exchange name and return it. Use this as a topic resolver's ``broker_rule``.

    Raises:
        ValueError: The name is invalid.
    """
    if not name or not name.isprintable() or name.startswith(_RESERVED):
        raise ValueError(
            f"exchange {name!r}: must be non-empty and printable, and not start with {_RESERVED!r}"
        )
    if len(name.encode(errors="replace")) > MAX_NAME_BYTES:
        raise ValueError(f"exchange {name!r}: must be at most {MAX_NAME_BYTES} bytes")
    return name


@attrs.frozen(kw_only=True)
class ReceivedMessage:
    """A received message.

    Attributes:
        queue: The queue that delivered it.
        session: The number of the connection on which ``delivery_tag`` is valid.
        delivery_tag: Its sequence number on the channel.
        exchange: The exchange that it was published to.
        routing_key: The routing key that it was published with.
        body: The body.
        headers: The headers, as received.
        attributes: The CloudEvents attributes as strings, without their prefix.
        message_id: The AMQP property, or an empty string.
        content_type: The AMQP property, or an empty string.
        returns: How often it was requeued. Only quorum queues count this.
    """

    queue: str
    session: int
    delivery_tag: int
    exchange: str = ""
    routing_key: str = ""
    body: bytes = attrs.field(repr=False)
    headers: Mapping[str, object] = attrs.field(factory=dict, repr=False)
    attributes: Mapping[str, str] = attrs.field(factory=dict, repr=False)
    message_id: str = ""
    content_type: str = ""
    returns: int = 0

    @property
    def unreadable(self) -> str:
        """The error from decoding the properties and headers, or an empty string."""
        return text_of(self.headers.get(UNREADABLE, ""))

    @property
    def event_type(self) -> str:
        """The ``type`` attribute, or an empty string."""
        return self.attributes.get(TYPE, "")

    @property
    def is_redriven(self) -> bool:
        """Whether a consumer or RabbitMQ dead-lettered it. Leaving a delay queue does not count."""
        deaths = self.headers.get("x-death")
        return DEAD_LETTER_AT in self.headers or (
            isinstance(deaths, list)
            and any(
                isinstance(death, dict) and not _DELAY_QUEUE.search(text_of(death.get("queue")))
                for death in deaths
            )
        )

    @property
    def key(self) -> str:
        """Identifies the message across redeliveries, in every process.

        An id is not enough: another producer may use it too, and so does a redriven copy.
        """
        get, redriven = self.attributes.get, self.headers.get(DEAD_LETTER_AT)
        origin = f"{get(SOURCE)} {get(TYPE)} {get(SUBJECT)} {redriven}"
        return f"{self.derived_id} {origin} {zlib.crc32(self.body)}"

    @property
    def derived_id(self) -> str:
        """Stands in for a missing ``message_id``. Delayed copies of one event differ in it."""
        attributes = self.attributes
        if ID not in attributes:
            properties = ascii((self.message_id, sorted(attributes.items())))
            return hashlib.sha256(properties.encode() + self.body).hexdigest()
        return (
            f"{attributes[ID]} {attributes.get(SUBSCRIBER, '')} {attributes.get(CONSUMERGROUP, '')}"
        )

    @property
    def lane(self) -> str:
        """The aggregate id, or an empty string if the message has none."""
        return self.attributes.get(SUBJECT, "")

    def __str__(self) -> str:
        message_id = self.attributes.get(ID) or self.message_id or "without an id"
        name = escape_controls(shortened(message_id))
        return f"message {name} from queue {self.queue} (delivery tag {self.delivery_tag})"


def received(message: Any, *, queue: str, session: int) -> ReceivedMessage:  # noqa: ANN401
    """Convert a py-amqp message."""
    properties = message.properties
    headers = {
        text_of(name): value
        for name, value in (properties.get("application_headers") or {}).items()
    }
    content_type = str(properties.get("content_type", ""))
    body = message.body
    return ReceivedMessage(
        queue=queue,
        session=session,
        delivery_tag=message.delivery_info["delivery_tag"],
        exchange=message.delivery_info["exchange"],
        routing_key=message.delivery_info["routing_key"],
        body=body if isinstance(body, bytes) else str(body).encode(),
        headers=headers,
        attributes=_attributes(headers, content_type),
        message_id=str(properties.get("message_id", "")),
        content_type=content_type,
        returns=_integer(headers.get(DELIVERY_COUNT)),
    )


def text_of(value: object) -> str:
    """Return a header value in its CloudEvents string form."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, dt.datetime):
        return f"{value.isoformat()}Z"  # without a zone, in UTC
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    return str(value)


def _attributes(headers: Mapping[str, object], content_type: str) -> dict[str, str]:
    attributes: dict[str, str] = {}
    for name, value in headers.items():
        if value is None:
            continue
        if name.startswith(_PREFIXES):
            attributes[name[len(PREFIX) :]] = text_of(value)
        elif name.startswith(SDK_PREFIX) and name[len(SDK_PREFIX) :] not in attributes:
            attributes[name[len(SDK_PREFIX) :]] = text_of(value)
    # The SDK's AMQP binding sends milliseconds since 1970. A dead letter has them as text.
    if _MILLISECONDS.fullmatch(attributes.get(TIME, "")):
        attributes[TIME] = (_EPOCH + dt.timedelta(milliseconds=int(attributes[TIME]))).isoformat()
    if content_type:
        attributes[DATACONTENTTYPE] = content_type
    return attributes


def _integer(value: object) -> int:
    return value if isinstance(value, int) else 0


def outgoing(
    message: OutboxMessage,
    exchange: str,
    addressee: Addressee = EVERYBODY,
    *,
    source: str = DEFAULT_SOURCE,
) -> OutgoingMessage:
    """Return the AMQP message for an event."""
    attributes, body = attributes_and_body(message, addressee, source=source)
    return OutgoingMessage(
        exchange=exchange,
        routing_key=message.event_type,
        body=body,
        message_id=message.message_id,
        type=message.event_type,
        headers=headers_of(attributes),
        timestamp=_seconds(attributes.get(TIME)),
        content_type=attributes[DATACONTENTTYPE],
    )


def headers_of(attributes: Mapping[str, str]) -> dict[str, str]:
    """Return the headers for CloudEvents attributes. The content type is a property instead."""
    headers = {}
    for name, value in attributes.items():
        if name != DATACONTENTTYPE:
            headers[PREFIX + name] = value
            if len(value) <= _MAX_COPIED_LENGTH:
                headers[SDK_PREFIX + name] = value
    return headers


def event_of(message: ReceivedMessage) -> ReceivedEvent:
    """Parse a message's attributes, or raise ``EventDeserializationError``."""
    return received_event(
        message.attributes,
        message.body,
        where=str(message),
        topic=message.exchange,
        redriven=message.is_redriven,
    )


def as_foreign(message: ReceivedMessage) -> ForeignMessage:
    """Return a message as a decoder receives it."""
    added = (*_PREFIXES, SDK_PREFIX, "dead_letter_", DELIVERY_COUNT, "x-death")
    topic = message.exchange
    if CONSUMERGROUP in message.attributes:  # a redriven copy comes through the group's exchange
        topic = message.attributes.get(SOURCE, topic)
    foreign = ForeignMessage(
        body=message.body,
        topic=topic,
        id=message.message_id,
        key=message.routing_key,
        headers={
            name: text_of(value)
            for name, value in message.headers.items()
            if not name.startswith(added)
        },
    )
    return restored(foreign, message.attributes)


def _seconds(time: str | None) -> int | None:
    """Return the time in whole Unix seconds, or ``None`` if AMQP cannot represent it."""
    if time is None:
        return None
    try:
        seconds = int(dt.datetime.fromisoformat(time).timestamp())
    except ValueError:  # a leap second, or a 13th month
        return None
    return seconds if seconds >= 0 else None


def publish_content(message: OutgoingMessage, *, frame_max_bytes: int) -> Any:  # noqa: ANN401  # py-amqp is untyped
    """Validate a message and return it in py-amqp's form.

    py-amqp does not validate, and RabbitMQ would close the connection with all in-flight messages.

    Raises:
        RejectedMessageError: A name is too long, the headers exceed one frame, or a string cannot
            be encoded.
    """
    _short("exchange", message.exchange)
    _short("routing key", message.routing_key)
    headers = {name: _encoded(f"header {name}", text) for name, text in message.headers.items()}
    size = (
        _FIXED_BYTES
        + _short("content type", message.content_type)
        + len(_checked("message id", message.message_id))
        + _LENGTH_BYTES
        + _short("type", message.type)
        + sum(_header_name(name) + len(value) for name, value in headers.items())
    )
    capacity = frame_max_bytes - _FRAME_OVERHEAD_BYTES
    if size > capacity:
        raise RejectedMessageError(
            f"headers: {size} bytes with the properties, at most {capacity} fit into a frame"
        )
    time = {} if message.timestamp is None else {"timestamp": message.timestamp}
    return amqp.Message(
        message.body,
        content_type=message.content_type,
        application_headers=headers,
        delivery_mode=_PERSISTENT,
        message_id=message.message_id,
        type=message.type,
        **time,
    )


@functools.lru_cache(maxsize=256)  # the same few values recur
def _short(what: str, text: str) -> int:
    """Return the encoded size of a short string."""
    return _LENGTH_BYTES + len(_checked(what, text))


@functools.lru_cache(maxsize=256)
def _header_name(name: str) -> int:
    """Return the encoded size of a header, excluding its value."""
    return _HEADER_BYTES + len(_checked(f"name of header {name[:40]!r}", name))


def _checked(what: str, text: str) -> bytes:
    encoded = _encoded(what, text)
    if len(encoded) > MAX_NAME_BYTES:
        raise RejectedMessageError(
            f"{what}: {len(encoded)} bytes, at most {MAX_NAME_BYTES} can be sent"
        )
    return encoded


def _encoded(what: str, text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise RejectedMessageError(f"{what}: cannot be encoded as UTF-8") from error
