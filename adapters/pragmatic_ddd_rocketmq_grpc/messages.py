"""Events as RocketMQ messages, and back: what goes into which property.

body             the stored payload, byte for byte
message group    the aggregate's id: its events share a queue, in order
keys, tag        the event's id and type, for the broker's tools and for filters
ce_...           the attributes of the wire format, one property each

A message on its way to a proxy, checked for all that no proxy would ever take.

The proxy checks the same, but after a journey, and one attempt of the message later.

Which message group an aggregate has: its id, or where that is too long a shorter name of it.

A proxy takes groups of at most 63 bytes, and chooses a queue by the group's Java hash code. The
remoting channel has no such limit, and hashes the whole id. So the shorter name of a long id ends
in seven characters that give it the id's hash code: the aggregate keeps its queue, whichever
channel sends its events.

    order-1                         order-1
    a very long id ... of a tenant  <SHA-256 in 43 characters><7 characters that mend the hash>
"""

import base64
import datetime as dt
import functools
import hashlib
import re
import struct
import urllib.parse
import zlib
from collections.abc import Iterable, Mapping
from typing import Any, Final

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
    DEAD_LETTER_AT,
    DEFAULT_SOURCE,
    TYPE,
)
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_rocketmq_grpc.errors import RefusedMessageError

LONGEST_GROUP_BYTES: Final = 63

_32_BITS: Final = (1 << 32) - 1
_64_BITS: Final = (1 << 64) - 1
_JUMP_MULTIPLIER: Final = 2862933555777941757
_BASE: Final = 31  # of Java's hash code, so that each of its digits can be one character
_DIGITS: Final = 7  # 31 ** 7 > 2 ** 32: they reach every hash code
_FIRST: Final = ord("A")  # from here to "_" there are 31 characters, all of them printable
_ALL_FIRST: Final = _FIRST * sum(_BASE**power for power in range(_DIGITS))


def message_group(aggregate_id: str) -> str:
    """Return the group that keeps the events of an aggregate in order.

    Two ids never share a group, as far as SHA-256 tells them apart.

    Args:
        aggregate_id: Any text; what is no Unicode or holds control characters is for the
            message's own checks to refuse.
    """
    is_short = len(aggregate_id.encode(errors="surrogatepass")) <= LONGEST_GROUP_BYTES
    if is_short and (not aggregate_id or aggregate_id.strip()):
        return aggregate_id
    return _shortened(aggregate_id)


def queue_index(group: str, queues: int) -> int:
    """Return the queue that a proxy chooses: the jump consistent hash of the group's hash code."""
    code = _hash_code(group)
    state = code - (1 << 32) if code >> 31 else code
    index = candidate = 0
    while candidate < queues:
        index = candidate
        state = (state * _JUMP_MULTIPLIER + 1) & _64_BITS
        candidate = int((index + 1) / (((state >> 33) + 1) / (1 << 31)))
    return index


@functools.lru_cache(maxsize=1024)
def _shortened(aggregate_id: str) -> str:
    digest = hashlib.sha256(aggregate_id.encode(errors="surrogatepass")).digest()
    name = base64.urlsafe_b64encode(digest).decode().rstrip("=")
    ahead = _hash_code(name) * _BASE**_DIGITS + _ALL_FIRST
    missing = (_hash_code(aggregate_id) - ahead) & _32_BITS
    return name + _text_of(missing)


def _hash_code(text: str) -> int:
    """Return ``String.hashCode()`` of Java, over UTF-16 code units, as an unsigned number."""
    units = text.encode("utf-16-be", "surrogatepass")
    code = 0
    for (unit,) in struct.iter_unpack(">H", units):
        code = (code * _BASE + unit) & _32_BITS
    return code


def _text_of(number: int) -> str:
    """Return seven characters whose part in a hash code is that number."""
    digits = []
    for _ in range(_DIGITS):
        number, digit = divmod(number, _BASE)
        digits.append(chr(_FIRST + digit))
    return "".join(reversed(digits))


LARGEST_BODY_BYTES: Final = 4 * 1024 * 1024
LARGEST_PROPERTIES_BYTES: Final = 16 * 1024  # names and values, and as the proxy counts key and tag
MOST_PROPERTIES: Final = 128
LONGEST_TOPIC: Final = 127
LONGEST_DELAY: Final = dt.timedelta(days=1)

_TOPIC = re.compile(r"[%a-zA-Z0-9_-]+")
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_SYSTEM_TOPICS = frozenset(
    {
        "OFFSET_MOVED_EVENT",
        "SCHEDULE_TOPIC_XXXX",
        "SELF_TEST_TOPIC",
        "TBW102",
        "TRANS_CHECK_MAX_TIME_TOPIC",
    }
)
_SYSTEM_PREFIXES = ("RMQ_SYS_", "rmq_sys_", "%RETRY%", "%DLQ%")


@functools.lru_cache(maxsize=1024)  # a refusal is not remembered
def checked_topic(topic: str) -> str:
    """Return a topic that may be sent to.

    Raises:
        RefusedMessageError: Its name is not allowed, or is RocketMQ's own.
    """
    if len(topic) > LONGEST_TOPIC or not _TOPIC.fullmatch(topic):
        raise RefusedMessageError(
            f"topic {topic!r}: 1 to {LONGEST_TOPIC} letters, digits, '%', '_' or '-'"
        )
    if topic in _SYSTEM_TOPICS or topic.startswith(_SYSTEM_PREFIXES):
        raise RefusedMessageError(f"topic {topic!r} is RocketMQ's own")
    return topic


@attrs.frozen(kw_only=True)
class OutgoingMessage:
    """A message that RocketMQ can take. Every rule that it breaks is a ``RefusedMessageError``.

    Attributes:
        topic: Where it goes: a topic of type FIFO, or DELAY where there is a ``deliver_at``.
        body: Its content.
        message_group: What it is kept in order with; ``None`` where there is a ``deliver_at``.
        key: What the broker's tools find it by; without blanks.
        tag: What consumers may filter by; without ``|``.
        properties: Names and values beside the content; an empty value is as good as none.
        deliver_at: When consumers get it; at once, in the order of its group, where ``None``.
        allow_nul: Whether the body may contain NUL bytes, as a dead letter's may.
    """

    topic: str
    body: bytes = attrs.field(repr=False)
    message_group: str | None
    key: str
    tag: str
    properties: Mapping[str, str] = attrs.field(factory=dict)
    deliver_at: dt.datetime | None = None
    allow_nul: bool = False

    def __attrs_post_init__(self) -> None:
        checked_topic(self.topic)
        self._check_body()
        if (self.message_group is None) is (self.deliver_at is None):
            raise RefusedMessageError("either a message group or a time of delivery")
        if self.message_group is not None:
            _check_group(self.message_group)
        self._check_texts()

    def _check_body(self) -> None:
        if not self.body:
            raise RefusedMessageError("body: empty")
        if len(self.body) > LARGEST_BODY_BYTES:
            raise RefusedMessageError(
                f"body: {len(self.body)} bytes, at most {LARGEST_BODY_BYTES} can be sent"
            )
        if not self.allow_nul and b"\0" in self.body:
            raise RefusedMessageError("body: holds a NUL byte, at which remoting consumers cut it")

    def _check_texts(self) -> None:
        texts = (self.key, self.tag, *self.properties, *self.properties.values())
        joined = "".join(texts)
        if not (joined.isascii() and joined.isprintable()):  # all at once: one by one takes long
            self._check_unusual_texts()
        if self.key.split() != [self.key]:
            raise RefusedMessageError(f"key {self.key!r}: one word, without blanks")
        if not self.tag.strip() or "|" in self.tag:
            raise RefusedMessageError(f"tag {self.tag!r}: not blank, and without '|'")
        if len(self.properties) > MOST_PROPERTIES:
            raise RefusedMessageError(
                f"properties: {len(self.properties)}, at most {MOST_PROPERTIES} can be sent"
            )
        if len(joined) * 4 > LARGEST_PROPERTIES_BYTES:  # it may be: count
            _check_size(texts)

    def _check_unusual_texts(self) -> None:
        _check_text("key", self.key)
        _check_text("tag", self.tag)
        for name, value in self.properties.items():
            _check_text("name of property", name)
            _check_text(f"property {name!r}", value)


def _check_group(group: str) -> None:
    if not group.strip():
        raise RefusedMessageError(f"message group {group!r}: blank")
    _check_text("message group", group)
    if len(group.encode()) > LONGEST_GROUP_BYTES:
        raise RefusedMessageError(
            f"message group {group!r}: {len(group.encode())} bytes, at most {LONGEST_GROUP_BYTES}"
        )


def _check_size(texts: Iterable[str]) -> None:
    size = sum(len(text.encode()) for text in texts)
    if size > LARGEST_PROPERTIES_BYTES:
        raise RefusedMessageError(
            f"properties, key and tag: {size} bytes in all, at most {LARGEST_PROPERTIES_BYTES} can "
            f"be sent"
        )


def _check_text(what: str, text: str) -> None:
    if _CONTROL.search(text):
        raise RefusedMessageError(f"{what} {text!r}: holds a control character")
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise RefusedMessageError(f"{what} {text!r}: cannot be written in UTF-8") from error


_COMPRESSED = 2  # Encoding.GZIP, which the proxy reports for every compression format
_ZLIB_OR_GZIP = zlib.MAX_WBITS | 32


@attrs.frozen
class Queue:
    """A queue of a topic: its messages come in order, and only one consumer has any of them.

    Attributes:
        topic: Name of the topic.
        broker: Name of the broker.
        number: From 0.
    """

    topic: str
    broker: str
    number: int

    def __str__(self) -> str:
        return f"{self.topic}, queue {self.number} of {self.broker}"


@attrs.frozen(kw_only=True)
class ReceivedMessage:
    """A received message.

    Attributes:
        message_id: The id that the sending client gave it; another one after every resend.
        queue: Where it lies.
        queue_offset: Its place in that queue.
        body: Its content, decompressed unless ``body_error`` is set.
        body_error: Why a compressed body could not be decompressed; otherwise empty.
        message_group: What it is kept in order with; empty where it has none.
        keys: What the broker's tools find it by.
        tag: What consumers may filter by.
        properties: Those that its sender gave it.
        delivery_attempt: How often it was given out, this time included, tried or not.
    """

    message_id: str
    queue: Queue
    queue_offset: int
    body: bytes = attrs.field(repr=False)
    body_error: str = ""
    message_group: str = ""
    keys: tuple[str, ...] = ()
    tag: str = ""
    properties: Mapping[str, str] = attrs.field(factory=dict, repr=False)
    delivery_attempt: int = 1

    @property
    def topic(self) -> str:
        """Where it came from."""
        return self.queue.topic

    @property
    def where(self) -> str:
        """Which message this is, for people."""
        return f"message {self.message_id} of {self.queue}, offset {self.queue_offset}"


@attrs.define(eq=False)
class HeldMessage:
    """A message that this process has, and nobody else until its time is over.

    Attributes:
        message: The message.
        receipt_handle: What proves it to the proxy; another one after each extension.
        address: Where it came from, as the client writes it.
    """

    message: ReceivedMessage
    receipt_handle: str = attrs.field(repr=False)
    address: Any = attrs.field(repr=False)


def held(message: Any, broker: str, address: Any) -> HeldMessage:  # noqa: ANN401 - untyped client
    """Copy a message out of the protocol's form.

    Args:
        message: As it came.
        broker: Name of the broker that had it.
        address: Where it came from, as the client writes it.
    """
    system = message.system_properties
    body, body_error = bytes(message.body), ""
    if system.body_encoding == _COMPRESSED:
        try:
            body = _decompress(body)
        except ValueError as error:
            body_error = str(error)
    return HeldMessage(
        ReceivedMessage(
            message_id=system.message_id,
            queue=Queue(message.topic.name, broker, system.queue_id),
            queue_offset=system.queue_offset,
            body=body,
            body_error=body_error,
            message_group=system.message_group,
            keys=tuple(system.keys),
            tag=system.tag,
            properties=dict(message.user_properties),
            delivery_attempt=max(1, system.delivery_attempt),
        ),
        system.receipt_handle,
        address,
    )


def _decompress(body: bytes) -> bytes:
    """Decompress a body, stopping at the size limit. Remoting producers compress from 4 KiB."""
    stream = zlib.decompressobj(_ZLIB_OR_GZIP)
    try:
        result = stream.decompress(body, LARGEST_BODY_BYTES + 1)
    except zlib.error as error:
        raise ValueError(
            f"expected a zlib or gzip body ({error}); set the producer's compression type to ZLIB"
        ) from error
    if len(result) > LARGEST_BODY_BYTES:
        raise ValueError(f"the decompressed body exceeds the limit of {LARGEST_BODY_BYTES} bytes")
    if not stream.eof or stream.unused_data:
        raise ValueError("the compressed body is truncated or has trailing data")
    return result


PREFIX = "ce_"

_PROPERTY_OF = {name: PREFIX + name for name in ATTRIBUTES}
_NOT_IN_TAGS = re.compile(r"[\s|]+")


def outgoing(
    message: OutboxMessage,
    topic: str,
    addressee: Addressee = EVERYBODY,
    *,
    source: str = DEFAULT_SOURCE,
    deliver_at: dt.datetime | None = None,
) -> OutgoingMessage:
    """Return the RocketMQ message for an event.

    Args:
        message: The event as it was stored.
        topic: Where it goes.
        addressee: Whom it is for.
        source: Who sends it: a URI reference.
        deliver_at: When consumers get it, apart from the other events of its aggregate; at
            once, in their order, where ``None``.

    Raises:
        RefusedMessageError: RocketMQ can never take it.
    """
    attributes = attributes_of(message, addressee, source=source)
    return OutgoingMessage(
        topic=topic,
        body=message.payload,
        message_group=message_group(message.aggregate_id) if deliver_at is None else None,
        # A blank would make two keys of it. Half a surrogate passes here, to be refused by name
        # among the properties.
        key=urllib.parse.quote(message.message_id, safe="-_.:~", errors="surrogatepass"),
        tag=_tag(message.event_type),
        properties={_PROPERTY_OF[name]: value for name, value in attributes.items()},
        deliver_at=deliver_at,
    )


def event_properties(properties: Mapping[str, str]) -> dict[str, str]:
    """Return those of a message's properties that belong to the wire format."""
    return {name: value for name, value in properties.items() if name.startswith(PREFIX)}


def event_type_of(message: ReceivedMessage) -> str:
    """Return the stable name of the event in a message; empty where it is no event."""
    return message.properties.get(_PROPERTY_OF[TYPE], "")


def received(message: ReceivedMessage) -> ReceivedEvent:
    """Return what a message says of the event in it.

    Raises:
        EventDeserializationError: A property does not say what it should, or the body cannot be
            decompressed.
    """
    if message.body_error:
        raise EventDeserializationError(event_type_of(message), "", message.body_error)
    attributes = {
        name: message.properties[prefixed]
        for name, prefixed in _PROPERTY_OF.items()
        if prefixed in message.properties
    }
    return received_event(
        attributes,
        message.body,
        where=message.where,
        topic=message.topic,
        redriven=DEAD_LETTER_AT in message.properties,
    )


@functools.lru_cache(maxsize=1024)
def _tag(event_type: str) -> str:
    return _NOT_IN_TAGS.sub("_", event_type)
