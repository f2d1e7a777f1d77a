"""Events as AMQP messages, and back: what goes into which property.

body            the stored payload, byte for byte
routing key     the event's type: what bindings choose by
message_id      the event's id          type        the event's type
timestamp       when it occurred        content_type    application/json
headers         CloudEvents 1.0 in binary mode: cloudEvents_id, cloudEvents_type, …
                and again as ce-id, ce-type, … for the official SDK's RabbitMQ binding

A message as py-amqp takes it, once it is known that AMQP can carry it.

    OutgoingMessage ──▶ content: properties, headers, body
                    ──▶ RefusedMessageError: a name is too long, the headers are larger than a
                        frame, or a text is no Unicode

The library checks none of that: RabbitMQ would close the connection over it, with everything
that is under way.
"""

import datetime as dt
import functools
import re
from collections.abc import Mapping
from typing import Any, Final

import amqp
import attrs

from pragmatic_ddd.application.events import (
    EVERYBODY,
    Addressee,
    ReceivedEvent,
    attributes_of,
    received_event,
)
from pragmatic_ddd.application.events.wire_format import (
    ATTRIBUTES,
    CONSUMERGROUP,
    DATACONTENTTYPE,
    DEAD_LETTER_AT,
    DEFAULT_SOURCE,
    ID,
    SUBJECT,
    SUBSCRIBER,
    TIME,
    TYPE,
)
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_rabbitmq.errors import RefusedMessageError
from pragmatic_ddd_rabbitmq.transport import UNREADABLE

PREFIX: Final = "cloudEvents_"  # of CloudEvents' attributes among the headers
SUBSCRIBER_HEADER: Final = PREFIX + SUBSCRIBER

JSON: Final = "application/json"
LONGEST_NAME_BYTES: Final = 255  # of exchanges, queues, routing keys and message ids

Identity = tuple[str, str, str, object]

_RESERVED: Final = "amq."


@attrs.frozen(kw_only=True)
class OutgoingMessage:
    """A persistent message.

    Attributes:
        exchange: Where it goes.
        routing_key: What bindings compare.
        body: Its content.
        message_id: The event's id.
        type: The event's type.
        headers: Names and values in text.
        timestamp: When the event occurred, in seconds since 1970; ``None`` if it is not known.
        content_type: What the body is.
    """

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
        """What decides whether it can be routed: exchange and routing key."""
        return self.exchange, self.routing_key

    @property
    def identity(self) -> Identity:
        """What no other message under way has; each try of this one has the same.

        Copies for several subscribers share the event's id.
        """
        return identity_of(self.exchange, self.routing_key, self.message_id, self.headers)


def identity_of(
    exchange: str, routing_key: str, message_id: str, headers: Mapping[str, object]
) -> Identity:
    """Return what tells a message from all others; see ``OutgoingMessage``."""
    # A dead letter keeps the id that its producer chose, which need not be unique.
    copy = headers.get(DEAD_LETTER_AT) or headers.get(SUBSCRIBER_HEADER)
    return exchange, routing_key, message_id, copy


def checked_exchange(name: str) -> str:
    """Return a name that an exchange of ours may have; ``broker_rule`` of a topic resolver.

    Raises:
        ValueError: It may not have it; names the rule.
    """
    if not name or not name.isprintable() or name.startswith(_RESERVED):
        raise ValueError(
            f"exchange {name!r}: printable text, not empty, that does not begin with {_RESERVED!r}"
        )
    if len(name.encode(errors="replace")) > LONGEST_NAME_BYTES:
        raise ValueError(f"exchange {name!r}: at most {LONGEST_NAME_BYTES} bytes")
    return name


SDK_PREFIX: Final = "ce-"  # of the official SDK's RabbitMQ binding

_DELAY_QUEUE: Final = re.compile(r"-delay-[0-9]+$")
_MILLISECONDS: Final = re.compile(r"-?[0-9]{1,13}")
_EPOCH: Final = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_PREFIXES: Final = (PREFIX, "cloudEvents:")  # the specification allows both
_DELIVERY_COUNT: Final = "x-delivery-count"  # of quorum queues


@attrs.frozen(kw_only=True)
class ReceivedMessage:
    """A received message.

    Attributes:
        queue: Where it came from.
        session: Number of the consumer's connection; its tag means nothing on another one.
        delivery_tag: Its number on that connection's channel.
        is_first: Whether it was the first message of that connection.
        exchange: Where it was published.
        routing_key: With which key.
        body: Its content.
        headers: What came beside the body, as it came.
        attributes: Those of CloudEvents, by their plain names, in text.
        message_id: The property of that name; may be empty.
        content_type: The same.
        returns: How often it came back to the queue without being settled, if the queue counts.
    """

    queue: str
    session: int
    delivery_tag: int
    is_first: bool = False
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
        """Why its properties, and with them its headers, cannot be read; empty if they can."""
        return text_of(self.headers.get(UNREADABLE, ""))

    @property
    def event_type(self) -> str:
        """The attribute ``type``; empty where it has none."""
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
        """What identifies it over its tries in this process; copies share the event's id."""
        said = self.attributes
        if ID not in said:
            return f"{self.queue} {self.session} {self.delivery_tag}"
        return f"{said[ID]} {said.get(SUBSCRIBER, '')} {said.get(CONSUMERGROUP, '')}"

    @property
    def lane(self) -> str:
        """What it is kept in order with: its aggregate; empty where it names none."""
        return self.attributes.get(SUBJECT, "")

    def __str__(self) -> str:
        name = self.attributes.get(ID) or self.message_id or "without an id"
        return f"message {name} from queue {self.queue} (delivery tag {self.delivery_tag})"


def received(message: Any, *, queue: str, session: int, is_first: bool) -> ReceivedMessage:  # noqa: ANN401
    """Return what the client's message says.

    Args:
        message: A message of py-amqp.
        queue: Where it came from.
        session: Number of the connection.
        is_first: Whether it is the first message of that connection.
    """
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
        is_first=is_first,
        exchange=message.delivery_info["exchange"],
        routing_key=message.delivery_info["routing_key"],
        body=body if isinstance(body, bytes) else str(body).encode(),
        headers=headers,
        attributes=_attributes(headers, content_type),
        message_id=str(properties.get("message_id", "")),
        content_type=content_type,
        returns=_whole_number(headers.get(_DELIVERY_COUNT)),
    )


def text_of(value: object) -> str:
    """Return a header's value as text, as CloudEvents writes values of its types."""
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


def _whole_number(value: object) -> int:
    return value if isinstance(value, int) else 0


# The content type is a property of its own.
_HEADERS: Final = {name: PREFIX + name for name in ATTRIBUTES if name != DATACONTENTTYPE}
_SDK_HEADERS: Final = {name: SDK_PREFIX + name for name in _HEADERS}
# All headers must fit into one frame, so a long value is not sent twice.
_MAX_COPIED_LENGTH: Final = 1024


def outgoing(
    message: OutboxMessage,
    exchange: str,
    addressee: Addressee = EVERYBODY,
    *,
    source: str = DEFAULT_SOURCE,
) -> OutgoingMessage:
    """Return the AMQP message for an event.

    Args:
        message: The event as it was stored.
        exchange: Where it goes.
        addressee: Whom it is for.
        source: Who sends it.
    """
    attributes = attributes_of(message, addressee, source=source)
    del attributes[DATACONTENTTYPE]
    headers = {}
    for name, value in attributes.items():
        headers[_HEADERS[name]] = value
        if len(value) <= _MAX_COPIED_LENGTH:
            headers[_SDK_HEADERS[name]] = value
    return OutgoingMessage(
        exchange=exchange,
        routing_key=message.event_type,
        body=message.payload,
        message_id=message.message_id,
        type=message.event_type,
        headers=headers,
        timestamp=_seconds(attributes.get(TIME)),
    )


def event_of(message: ReceivedMessage) -> ReceivedEvent:
    """Return what a message says of the event in it.

    Raises:
        EventDeserializationError: An attribute does not say what it should.
    """
    return received_event(
        message.attributes,
        message.body,
        where=str(message),
        topic=message.exchange,
        redriven=message.is_redriven,
    )


def _seconds(time: str | None) -> int | None:
    """Return what AMQP's timestamp can say: whole seconds since 1970."""
    if time is None:
        return None
    try:
        seconds = int(dt.datetime.fromisoformat(time).timestamp())
    except ValueError:  # a leap second, or a 13th month
        return None
    return seconds if seconds >= 0 else None


_PERSISTENT: Final = 2
_FRAME_OVERHEAD_BYTES: Final = 8
# Class, size of the body, property flags, length of the table, delivery mode, time.
_FIXED_BYTES: Final = 12 + 2 + 4 + 1 + 8
_LENGTH_BYTES: Final = 1  # in front of a short text
_HEADER_BYTES: Final = _LENGTH_BYTES + 1 + 4  # length of the name, kind of value, its length


def publish_content(message: OutgoingMessage, *, frame_max_bytes: int) -> Any:  # noqa: ANN401  # of a library without types
    """Return the content of ``basic.publish``.

    Args:
        message: What is to be published.
        frame_max_bytes: Largest frame that the broker takes, as it was negotiated.

    Raises:
        RefusedMessageError: It does not fit into AMQP; says what.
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
    room = frame_max_bytes - _FRAME_OVERHEAD_BYTES
    if size > room:
        raise RefusedMessageError(
            f"headers: {size} bytes with the properties, at most {room} fit into a frame"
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


@functools.lru_cache(maxsize=256)  # there are few, again and again
def _short(what: str, text: str) -> int:
    """Return how many bytes a short text takes."""
    return _LENGTH_BYTES + len(_checked(what, text))


@functools.lru_cache(maxsize=256)
def _header_name(name: str) -> int:
    """Return how many bytes a header takes beside its value."""
    return _HEADER_BYTES + len(_checked(f"name of header {name[:40]!r}", name))


def _checked(what: str, text: str) -> bytes:
    encoded = _encoded(what, text)
    if len(encoded) > LONGEST_NAME_BYTES:
        raise RefusedMessageError(
            f"{what}: {len(encoded)} bytes, at most {LONGEST_NAME_BYTES} can be sent"
        )
    return encoded


def _encoded(what: str, text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise RefusedMessageError(f"{what}: cannot be written in UTF-8") from error
