"""Converts events to and from RocketMQ messages, and validates them before they are sent.

::

    body             the stored payload, byte for byte
    __SHARDINGKEY    the aggregate id, which selects the queue
    KEYS, TAGS       the event id and type, for the broker's tools and filters
    ce_...           one property per CloudEvents attribute
"""

import ctypes
import datetime as dt
import functools
import re
import urllib.parse
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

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
from pragmatic_ddd.ports.consumer import InboundMessage
from pragmatic_ddd.ports.dead_letters import ConsumerDeadLetter
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_rocketmq.errors import RejectedMessageError
from pragmatic_ddd_rocketmq_remoting.messages import SHARDING_KEY

MAX_BODY_BYTES = 4 * 1024 * 1024 - 64 * 1024  # the broker's 4 MiB count after compression
MAX_PROPERTIES_BYTES = 31 * 1024  # of the broker's 32 KiB: client and broker add their own
MAX_TOPIC_LENGTH = 127
MAX_DELAY_LEVEL = 18

_SEPARATORS_BYTES = 2  # one after the name, one after the value
_TOPIC = re.compile(r"[%a-zA-Z0-9_-]+")
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")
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

# Reserved by the client and the broker (MessageConst of RocketMQ 5.3).
_SYSTEM_PROPERTIES = frozenset(
    {
        "1ST_POP_TIME",
        "ARRIVE_TIME",
        "BORN_TIMESTAMP",
        "BUYER_ID",
        "CHECK_IMMUNITY_TIME_IN_SECONDS",
        "CLUSTER",
        "CONSUME_START_TIME",
        "CORRECTION_FLAG",
        "CORRELATION_ID",
        "DELAY",
        "DUP_INFO",
        "EXTEND_UNIQ_INFO",
        "INNER_BASE",
        "INNER_MULTI_DISPATCH",
        "INNER_MULTI_QUEUE_OFFSET",
        "INNER_NUM",
        "INSTANCE_ID",
        "KEYS",
        "MAX_OFFSET",
        "MAX_RECONSUME_TIMES",
        "MIN_OFFSET",
        "MQ2_FLAG",
        "MSG_REGION",
        "MSG_TYPE",
        "ORIGIN_MESSAGE_ID",
        "PGROUP",
        "POP_CK",
        "POP_CK_OFFSET",
        "PROPERTY_FORWARD_QUEUE_ID",
        "PUSH_REPLY_TIME",
        "REAL_QID",
        "REAL_TOPIC",
        "RECONSUME_TIME",
        "REDIRECT",
        "REPLY_TO_CLIENT",
        "RETRY_TOPIC",
        "TAGS",
        "TIMER_DELAY_LEVEL",
        "TIMER_DELAY_MS",
        "TIMER_DELAY_SEC",
        "TIMER_DELIVER_MS",
        "TIMER_DEL_UNIQKEY",
        "TIMER_DEQUEUE_MS",
        "TIMER_ENQUEUE_MS",
        "TIMER_OUT_MS",
        "TIMER_ROLL_TIMES",
        "TRACE_CONTEXT",
        "TRACE_ON",
        "TRANSACTION_CHECK_TIMES",
        "TRANSFER_FLAG",
        "TRAN_MSG",
        "TRAN_PREPARED_QUEUE_OFFSET",
        "TTL",
        "UNIQ_KEY",
        "WAIT",
    }
)

_GET_BODY = "_ZNK8rocketmq9MQMessage7getBodyB5cxx11Ev"  # MQMessage::getBody(), with libstdc++

PREFIX = "ce_"
PROPERTIES = (*(PREFIX + name for name in ATTRIBUTES), DEAD_LETTER_AT)

_PROPERTY_OF = {name: PREFIX + name for name in ATTRIBUTES}
_NOT_IN_TAGS = re.compile(r"[\s|]+")


@functools.lru_cache(maxsize=1024)  # errors are not cached
def checked_topic(topic: str) -> str:
    """Validate a topic name and return it. Use this as a topic resolver's ``broker_rule``.

    Raises:
        ValueError: The name is invalid or reserved.
    """
    if len(topic) > MAX_TOPIC_LENGTH or not _TOPIC.fullmatch(topic):
        raise RejectedMessageError(
            f"topic {topic!r}: must be 1 to {MAX_TOPIC_LENGTH} letters, digits, '%', '_' or '-'"
        )
    if topic in _SYSTEM_TOPICS or topic.startswith(_SYSTEM_PREFIXES):
        raise RejectedMessageError(f"topic {topic!r} is reserved by RocketMQ")
    return topic


@attrs.frozen(kw_only=True)
class OutgoingMessage:
    """A message to send. The constructor raises ``RejectedMessageError`` if it is invalid.

    Attributes:
        topic: The topic.
        body: The body.
        sharding_key: The ordering key. Messages with the same key share a queue.
        key: The lookup key for the broker's tools, without whitespace.
        tag: The tag for consumer filters, without whitespace or ``|``.
        properties: The user properties. Empty values are omitted.
        delay_level: The broker's delay level, or 0. By default, 1 is 1 s, 2 is 5 s, and so on.
        allow_nul: Whether the body may contain NUL bytes, as a dead letter's may.
    """

    topic: str
    body: bytes = attrs.field(repr=False)
    sharding_key: str
    key: str
    tag: str
    properties: Mapping[str, str] = attrs.field(factory=dict)
    delay_level: int = 0
    allow_nul: bool = False

    def __attrs_post_init__(self) -> None:
        checked_topic(self.topic)
        _check_body(self.body, allow_nul=self.allow_nul)
        size = _checked_names(tuple(self.properties)).size_bytes + self._checked_texts_bytes()
        if size > MAX_PROPERTIES_BYTES:
            raise RejectedMessageError(
                f"properties: {size} bytes in all, at most {MAX_PROPERTIES_BYTES} can be sent"
            )
        if not 0 <= self.delay_level <= MAX_DELAY_LEVEL:
            raise RejectedMessageError(
                f"delay level {self.delay_level}: must be 0 to {MAX_DELAY_LEVEL}"
            )

    @property
    def encoded_properties(self) -> list[tuple[bytes, bytes]]:
        """The properties as they are sent, the sharding key among them, without empty ones."""
        names = _checked_names(tuple(self.properties)).encoded
        values = self.properties.values()
        encoded = [(name, text.encode()) for name, text in zip(names, values, strict=True) if text]
        encoded.append((SHARDING_KEY.encode(), self.sharding_key.encode()))
        return encoded

    def _checked_texts_bytes(self) -> int:
        """Validate the keys, tag and property values, and return their size."""
        if not self.sharding_key:
            raise RejectedMessageError("sharding_key: must not be empty")
        values = self.properties.values()
        text = "".join((self.sharding_key, self.key, self.tag, *values))
        if text.isascii() and text.isprintable():  # one fast check for the usual case
            size_bytes = len(text)
        else:
            size_bytes = self._checked_unusual_texts_bytes()
        _check_word("key", self.key)
        _check_tag(self.tag)
        return size_bytes

    def _checked_unusual_texts_bytes(self) -> int:
        _check_text("sharding_key", self.sharding_key)
        _check_text("key", self.key)
        _check_text("tag", self.tag)
        for name, value in self.properties.items():
            _check_text(f"property {name!r}", value)
        texts = (self.sharding_key, self.key, self.tag, *self.properties.values())
        return sum(len(text.encode()) for text in texts)


@attrs.frozen
class _Names:
    """Validated property names."""

    encoded: Sequence[bytes]
    size_bytes: int


@functools.lru_cache(maxsize=256)  # the same few sets of names recur
def _checked_names(names: tuple[str, ...]) -> _Names:
    for name in names:
        if not name or name in _SYSTEM_PROPERTIES or name.startswith("__"):
            raise RejectedMessageError(
                f"property {name!r}: the name is empty or reserved by RocketMQ"
            )
        _check_text("name of property", name)
    encoded = [name.encode() for name in names]
    sizes = [len(name) + _SEPARATORS_BYTES for name in (*encoded, SHARDING_KEY)]
    return _Names(encoded, sum(sizes))


def _check_body(body: bytes, *, allow_nul: bool) -> None:
    if not body:
        raise RejectedMessageError("body: must not be empty")
    if len(body) > MAX_BODY_BYTES:
        raise RejectedMessageError(f"body: {len(body)} bytes, at most {MAX_BODY_BYTES} can be sent")
    if not allow_nul and b"\0" in body:
        raise RejectedMessageError(
            "body: contains a NUL byte, at which native consumers truncate it"
        )


@functools.lru_cache(maxsize=1024)  # errors are not cached
def _check_tag(tag: str) -> None:
    _check_word("tag", tag)
    if "|" in tag:
        raise RejectedMessageError(f"tag {tag!r}: must not contain '|', which separates tags")


def _check_word(what: str, text: str) -> None:
    if text.split() != [text]:
        raise RejectedMessageError(f"{what} {text!r}: must be one word, without whitespace")


def _check_text(what: str, text: str) -> None:
    if _CONTROL.search(text):
        raise RejectedMessageError(f"{what} {text!r}: contains a control character")
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise RejectedMessageError(f"{what} {text!r}: cannot be encoded as UTF-8") from error


@attrs.frozen(kw_only=True)
class ReceivedMessage:
    """A received message.

    Attributes:
        message_id: The id assigned by the sending client. It changes with every resend.
        topic: The topic.
        body: The body.
        sharding_key: The ordering key, or an empty string.
        keys: The lookup keys, separated by spaces.
        tag: The tag.
        properties: The requested properties that are present.
        queue_id: The queue's number on its broker.
        queue_offset: The offset in that queue.
        stored_at: When the broker stored it, on the broker's clock.
    """

    message_id: str
    topic: str
    body: bytes = attrs.field(repr=False)
    sharding_key: str = ""
    keys: str = ""
    tag: str = ""
    properties: Mapping[str, str] = attrs.field(factory=dict, repr=False)
    queue_id: int = 0
    queue_offset: int = 0
    stored_at: dt.datetime

    @property
    def where(self) -> str:
        """A description of the message for logs and errors."""
        return (
            f"message {self.message_id} of {self.topic} (queue {self.queue_id}, "
            f"offset {self.queue_offset})"
        )


def message_id_of(native: Any, handle: int) -> str:  # noqa: ANN401 - ctypes.CDLL
    """Return a message's id without copying the message."""
    return _text(native.GetMessageId(handle))


def copied(native: Any, handle: int, properties: Iterable[str]) -> ReceivedMessage:  # noqa: ANN401
    """Copy a message out of the native client.

    Args:
        native: The library's functions.
        handle: Valid as long as the callback that was given it has not returned.
        properties: Names to copy: the library cannot list those that a message has.
    """
    found = ((name, _text(native.GetMessageProperty(handle, name.encode()))) for name in properties)
    return ReceivedMessage(
        message_id=message_id_of(native, handle),
        topic=_text(native.GetMessageTopic(handle)),
        body=_body(native, handle),
        sharding_key=_text(native.GetMessageProperty(handle, SHARDING_KEY.encode())),
        keys=_text(native.GetMessageKeys(handle)),
        tag=_text(native.GetMessageTags(handle)),
        properties={name: value for name, value in found if value},
        queue_id=native.GetMessageQueueId(handle),
        queue_offset=native.GetMessageQueueOffset(handle),
        stored_at=_time(native.GetMessageStoreTimestamp(handle)),
    )


class _CppString(ctypes.Structure):
    """The first fields of ``std::string`` in the ABI that ``_GET_BODY`` is tagged with."""

    _fields_ = (("data", ctypes.c_void_p), ("size", ctypes.c_size_t))


@functools.cache
def _body_accessor(native: Any) -> Any:  # noqa: ANN401 - ctypes
    try:
        return ctypes.PYFUNCTYPE(ctypes.POINTER(_CppString), ctypes.c_void_p)((_GET_BODY, native))
    except AttributeError:
        return None


def _body(native: Any, handle: int) -> bytes:  # noqa: ANN401 - ctypes.CDLL
    """Return the whole body through the C++ API, or else up to its first NUL through the C API."""
    get_body = _body_accessor(native)
    if get_body is None:
        return native.GetMessageBody(handle) or b""
    body = get_body(handle).contents
    return ctypes.string_at(body.data, body.size)


def _text(raw: bytes | None) -> str:
    return (raw or b"").decode(errors="replace")


def _time(milliseconds: int) -> dt.datetime:
    return dt.datetime(1970, 1, 1, tzinfo=dt.UTC) + dt.timedelta(milliseconds=milliseconds)


def outgoing(
    message: OutboxMessage,
    topic: str,
    addressee: Addressee = EVERYBODY,
    *,
    source: str = DEFAULT_SOURCE,
    delay_level: int = 0,
) -> OutgoingMessage:
    """Return the message for an event, or raise ``RejectedMessageError`` if it is invalid."""
    attributes = attributes_of(message, addressee, source=source)
    return OutgoingMessage(
        topic=topic,
        body=message.payload,
        sharding_key=message.aggregate_id,
        key=_key(message.message_id),
        tag=_tag(message.event_type),
        properties={_PROPERTY_OF[name]: value for name, value in attributes.items()},
        delay_level=delay_level,
    )


def redrive_copy(letter: ConsumerDeadLetter, properties: Mapping[str, str]) -> OutgoingMessage:
    """Return the message that redrives a dead letter, or raise ``RejectedMessageError``."""
    return OutgoingMessage(
        topic=letter.topic,
        body=letter.payload,
        allow_nul=True,
        sharding_key=letter.aggregate_id,
        key=_key(letter.message_id),
        tag=_tag(letter.event_type),
        properties=properties,
    )


def event_type_of(message: ReceivedMessage) -> str:
    """Return the message's event type, or an empty string if it is not an event."""
    return message.properties.get(_PROPERTY_OF[TYPE], "")


def received(message: ReceivedMessage) -> ReceivedEvent:
    """Parse a message's attributes, or raise ``EventDeserializationError``."""
    attributes = {
        name: message.properties[prefixed]
        for name, prefixed in _PROPERTY_OF.items()
        if prefixed in message.properties
    }
    body = message.body.partition(b"\0")[0]  # a producer in C may include the terminator
    return received_event(
        attributes,
        body,
        where=message.where,
        topic=message.topic,
        redriven=DEAD_LETTER_AT in message.properties,
    )


def inbound(message: ReceivedMessage) -> InboundMessage[ReceivedMessage]:
    """Return a message as the processor needs it."""
    return InboundMessage(
        raw=message,
        key=message.message_id,
        lane=(message.topic, message.queue_id),
        description=message.where,
        event_type=event_type_of(message),
        read=lambda: received(message),
    )


def _key(message_id: str) -> str:
    # A space would split the key. A lone surrogate is rejected later, with the property's name.
    return urllib.parse.quote(message_id, safe="-_.:~", errors="surrogatepass")


@functools.lru_cache(maxsize=1024)
def _tag(event_type: str) -> str:
    return _NOT_IN_TAGS.sub("_", event_type)
