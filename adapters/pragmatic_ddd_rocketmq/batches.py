"""Encodes the built-in sender's requests, and interprets the broker's responses.

A broker appends a batch to one queue in a single write, or rejects all of it. Each message keeps
its own id, keys, tag and properties, and the offsets are consecutive.

A 5.x proxy also compares the topic's type with the type that the request's header implies: FIFO
with a sharding key, DELAY with a delay level, and otherwise NORMAL. A single message's properties
are in the header. A batch's header has only those that apply to all its messages.

::

    topic type     requests
    not checked    one batch per queue; a single message is sent as a plain message
    FIFO           one batch per run, with its sharding key in the header
    NORMAL         one batch per queue, even for a single message
"""

import os
import struct
import time
from collections.abc import Sequence

import attrs

from pragmatic_ddd_rocketmq.errors import (
    NoRouteError,
    NotConfirmedError,
    NotSentError,
    SendError,
    UnexpectedResponseError,
)
from pragmatic_ddd_rocketmq.messages import OutgoingMessage
from pragmatic_ddd_rocketmq.producer import SendReceipt
from pragmatic_ddd_rocketmq_remoting.messages import SHARDING_KEY, encode_properties
from pragmatic_ddd_rocketmq_remoting.protocol import Response, ResponseCode, send_fields
from pragmatic_ddd_rocketmq_remoting.routes import Broker
from pragmatic_ddd_rocketmq_remoting.validation import RejectedMessageError

type Results = list[SendReceipt | SendError]

MAX_BATCH_BYTES = 1024 * 1024  # a broker applies its limit for one body, 4 MiB, to a whole batch
USABLE_TOPIC_TYPES = ("FIFO", "NORMAL")

_MAX_STORED_PROPERTIES_BYTES = 32 * 1024 - 512  # the id and the broker's properties need the rest
_ENTRY = struct.Struct(">I12xI")  # size; magic code, checksum and flags; size of the body
_ENTRY_EXTRA_BYTES = _ENTRY.size + 2 + len(encode_properties({"UNIQ_KEY": "0" * 32}))
_WAIT = encode_properties({"WAIT": "true"})  # for the flush and the replica, if configured

_NOT_DURABLE: dict[int, str] = {
    ResponseCode.FLUSH_DISK_TIMEOUT: "FLUSH_DISK_TIMEOUT: the broker has it in memory only",
    ResponseCode.FLUSH_SLAVE_TIMEOUT: "FLUSH_SLAVE_TIMEOUT: no replica has confirmed it",
    ResponseCode.SLAVE_NOT_AVAILABLE: "SLAVE_NOT_AVAILABLE: the broker has no replica",
}
_UNAVAILABLE = (ResponseCode.SYSTEM_BUSY, ResponseCode.SERVICE_NOT_AVAILABLE)
# These have the code of a system error. The first is RocketMQ 4's report of a busy page cache.
_UNAVAILABLE_REMARKS = ("broker busy", "in-sync replicas not enough")


@attrs.frozen
class Run:
    """Consecutive messages of one aggregate, and the list that receives their results.

    Attributes:
        entries: Each message's body and encoded properties, without its id.
        size_bytes: Their size in a batch.
        results: Receives the receipts of a prefix, or the first message's error.
        sharding_key: The messages' sharding key, as an encoded property.
        is_delayed: Whether it is one message with a delay level, which a batch would ignore.
    """

    entries: Sequence[tuple[bytes, bytes]]
    size_bytes: int
    results: Results
    sharding_key: str
    is_delayed: bool

    @classmethod
    def of(cls, messages: Sequence[OutgoingMessage], results: Results) -> Run:
        """Encode the first message, and those that follow it as far as they fit one batch."""
        entries: list[tuple[bytes, bytes]] = []
        key = encode_properties({SHARDING_KEY: messages[0].sharding_key})
        limit = _MAX_STORED_PROPERTIES_BYTES - len(key.encode())  # a FIFO batch stores it twice
        size_bytes, must_be_single = 0, False
        for message in messages:
            properties = _properties(message)
            added = len(message.body) + len(properties) + _ENTRY_EXTRA_BYTES
            must_be_single |= len(properties) > limit
            if entries and (must_be_single or size_bytes + added > MAX_BATCH_BYTES):
                break
            entries.append((message.body, properties))
            size_bytes += added
        return cls(entries, size_bytes, results, key, is_delayed=bool(messages[0].delay_level))


@attrs.define(eq=False)
class SendBatch:
    """The runs of one request, all for the same queue.

    Attributes:
        topic_type: The type that a proxy has reported for the topic, if any.
    """

    topic: str
    queue: int
    topic_type: str | None = None
    runs: list[Run] = attrs.field(factory=list)
    size_bytes: int = 0
    _id_prefix: str = attrs.field(default="", init=False)

    @property
    def is_single(self) -> bool:
        """Whether it has only one message."""
        return len(self.runs) == 1 and len(self.runs[0].entries) == 1

    def accepts(self, run: Run) -> bool:
        """Return whether another run fits."""
        return self.topic_type != "FIFO" and self.size_bytes + run.size_bytes <= MAX_BATCH_BYTES

    def add(self, run: Run) -> None:
        """Append a run."""
        self.runs.append(run)
        self.size_bytes += run.size_bytes

    def first_messages(self) -> list[SendBatch]:
        """Return a request for the first message of each run."""
        singles = (attrs.evolve(run, entries=run.entries[:1]) for run in self.runs)
        return [attrs.evolve(self, runs=[run], size_bytes=run.size_bytes) for run in singles]

    def for_topic_type(self, topic_type: str) -> list[SendBatch]:
        """Return the requests that a proxy accepts for a FIFO or NORMAL topic."""
        typed = attrs.evolve(self, topic_type=topic_type)
        if topic_type == "NORMAL":
            return [typed]
        return [attrs.evolve(typed, runs=[run], size_bytes=run.size_bytes) for run in self.runs]

    def request(self, group: str) -> tuple[dict[str, str], bytes]:
        """Give each message a new id, and return the request's fields and body."""
        self._id_prefix = _id_prefix()
        id_property = b"UNIQ_KEY\x01" + self._id_prefix.encode() + b"%04X\x02"
        is_plain = self.is_single and (self.topic_type != "NORMAL" or self.runs[0].is_delayed)
        parts: list[bytes] = []
        for index, (body, known) in enumerate(entry for run in self.runs for entry in run.entries):
            properties = known + id_property % index
            if is_plain:
                return send_fields(self.topic, self.queue, properties.decode() + _WAIT, group), body
            size = _ENTRY.size + len(body) + 2 + len(properties)
            parts += (_ENTRY.pack(size, len(body)), body, len(properties).to_bytes(2), properties)
        shared = _WAIT + (self.runs[0].sharding_key if self.topic_type == "FIFO" else "")
        # Not SEND_BATCH_MESSAGE, for which RocketMQ 4.9 does not check the topic's permissions.
        fields = send_fields(self.topic, self.queue, shared, group) | {"batch": "true"}
        return fields, b"".join(parts)

    def confirm(self, first_offset: int) -> None:
        """Give each message its receipt."""
        index = 0
        for run in self.runs:
            for _ in run.entries:
                message_id = f"{self._id_prefix}{index:04X}"
                run.results.append(
                    SendReceipt(message_id=message_id, queue_offset=first_offset + index)
                )
                index += 1

    def fail(self, error: SendError) -> None:
        """Give the first message of each run this error."""
        for run in self.runs:
            run.results.append(error)


def offset_or_error(response: Response, broker: Broker) -> int | SendError:
    """Return the queue offset of the first stored message, or the error that the code means."""
    if response.code == ResponseCode.SUCCESS:
        try:
            return int(response.fields["queueOffset"])
        except KeyError, ValueError:
            return NotConfirmedError(f"{broker}: the response has no valid queueOffset")
    return _error(response, broker)


def _error(response: Response, broker: Broker) -> SendError:
    text = f"{broker} responded with {response.error}"
    if response.code in _NOT_DURABLE:
        return NotConfirmedError(f"{broker}: {_NOT_DURABLE[response.code]}")
    if response.is_denied:
        # Invalid credentials, which are not the event's fault, have the code of a forbidden topic.
        return NotConfirmedError(
            f"{text}; check rocketmq.access-key, rocketmq.secret-key and the topic's permissions"
        )
    if response.code in _UNAVAILABLE or any(
        text in response.remark for text in _UNAVAILABLE_REMARKS
    ):
        return NotSentError(text)
    if response.code == ResponseCode.TOPIC_NOT_EXIST or response.topic_type is not None:
        return NoRouteError(f"{_topic_advice(response.topic_type)}: {text}")
    if response.code == ResponseCode.MESSAGE_ILLEGAL:
        return RejectedMessageError(text)
    return UnexpectedResponseError(text)


def _topic_advice(topic_type: str | None) -> str:
    if topic_type is None:
        return "create the topic"
    if topic_type == "UNSPECIFIED":
        return "create the topic, or start its broker; a proxy does not create topics"
    if topic_type in USABLE_TOPIC_TYPES:
        return f"a proxy accepts no delayed message on a {topic_type} topic; use a name server"
    return (
        f"the topic has type {topic_type}, but needs FIFO or NORMAL; use another topic, or run "
        f"mqadmin updateTopic with its current queue counts and -a +message.type=FIFO"
    )


def _properties(message: OutgoingMessage) -> bytes:
    own = {"KEYS": message.key, "TAGS": message.tag, SHARDING_KEY: message.sharding_key}
    if message.delay_level:
        own["DELAY"] = str(message.delay_level)
    return encode_properties({**message.properties, **own}).encode()


def _id_prefix() -> str:
    """Return the first 14 of an id's 16 bytes, in hexadecimal.

    The last four are the milliseconds since the month began, which tools use to find a message.
    """
    now = time.time()
    month_start = time.mktime((*time.localtime(now)[:2], 1, 0, 0, 0, 0, 0, -1))
    return f"{os.urandom(10).hex().upper()}{max(0, int((now - month_start) * 1000)):08X}"
