"""Decodes messages as a broker stores them.

::

    4  length          8  offset in the queue    8        stored at, in ms
    4  version         8  offset in the log      8 or 20  broker's address
    4  checksum        4  system flags           4 + 8    redeliveries, transaction
    4  queue           8  sent at                4 + n    body
    4  user flags      8 or 20  sender's address 1 + n    topic (2 + n in version 2)
                                                 2 + n    properties
"""

import struct
from collections.abc import Iterator, Mapping
from typing import Final

import attrs

from pragmatic_ddd_rocketmq_remoting.compression import decompress

MAX_BODY_BYTES: Final = 4 * 1024 * 1024
SHARDING_KEY: Final = "__SHARDINGKEY"

_HEAD = struct.Struct(">Ii12xQ8xI8x")
_TOPIC_LENGTH_BYTES = {-626843481: 1, -626843477: 2}  # by version
_COMPRESSED = 0x01
_SENDER_IS_IPV6 = 0x10
_BROKER_IS_IPV6 = 0x20
_NAME_END = "\x01"
_VALUE_END = "\x02"


@attrs.frozen(kw_only=True)
class StoredMessage:
    """A message in a queue.

    Attributes:
        offset: Its offset in the queue.
        stored_at_ms: When the broker stored it, in milliseconds since 1970.
        properties: The sender's and RocketMQ's properties.
        body: The body, decompressed unless ``body_error`` is set.
        body_error: Why a compressed body could not be decompressed; otherwise empty.
    """

    offset: int
    stored_at_ms: int
    properties: Mapping[str, str]
    body: bytes = attrs.field(repr=False)
    body_error: str


def decode_messages(records: bytes) -> Iterator[StoredMessage]:
    """Yield the messages in the body of a pull response, or raise ``ValueError``."""
    start = 0
    while start < len(records):
        size = int.from_bytes(records[start : start + 4])
        if not _HEAD.size <= size <= len(records) - start:
            raise ValueError("a message is truncated")
        yield _decode(records[start : start + size])
        start += size


def encode_properties(properties: Mapping[str, str]) -> str:
    """Return properties in their wire format, which has no empty values."""
    return "".join(
        [f"{name}{_NAME_END}{value}{_VALUE_END}" for name, value in properties.items() if value]
    )


def _decode(record: bytes) -> StoredMessage:
    _, version, offset, flags = _HEAD.unpack_from(record)
    if version not in _TOPIC_LENGTH_BYTES:
        raise ValueError(f"unknown message format {version}")
    at = _HEAD.size + (20 if flags & _SENDER_IS_IPV6 else 8)
    stored_at_ms = int.from_bytes(record[at : at + 8])
    at += 8 + (20 if flags & _BROKER_IS_IPV6 else 8) + 4 + 8
    body, at = _field(record, at, 4)
    _, at = _field(record, at, _TOPIC_LENGTH_BYTES[version])
    properties, end = _field(record, at, 2)
    if end != len(record):  # a wrong length could otherwise hide the next message
        raise ValueError(f"a message declares {len(record)} bytes, but its fields have {end}")
    body_error = ""
    if flags & _COMPRESSED:
        try:
            body = decompress(body, MAX_BODY_BYTES)
        except ValueError as error:
            body_error = str(error)
    pairs = properties.decode(errors="replace").split(_VALUE_END)
    return StoredMessage(
        offset=offset,
        stored_at_ms=stored_at_ms,
        properties=dict(pair.partition(_NAME_END)[::2] for pair in pairs if pair),
        body=body,
        body_error=body_error,
    )


def _field(record: bytes, at: int, length_bytes: int) -> tuple[bytes, int]:
    """Return a length-prefixed field and its end."""
    start = at + length_bytes
    end = start + int.from_bytes(record[at:start])
    if end > len(record):
        raise ValueError("a message is truncated")
    return record[start:end], end
