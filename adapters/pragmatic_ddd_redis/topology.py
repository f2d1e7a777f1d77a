"""Maps topics and aggregates to streams.

With one partition, the stream's key is the topic. With more, the keys are ``<topic>:0``,
``<topic>:1`` and so on. An aggregate's partition is the CRC-32 of its UTF-8 id modulo the number of
partitions, which publishers in other languages can also compute.
"""

import re
import zlib
from typing import Final

from pragmatic_ddd._plain_text import short_repr

KEY_PREFIX: Final = "pragmatic-ddd:"
"""The prefix of every key except topic and dead-letter streams."""

_MAX_TOPIC_LENGTH = 249
_LIKE_A_PARTITION = re.compile(r".*:\d+")
_RULE = f"a Redis topic must be 1 to {_MAX_TOPIC_LENGTH} printable ASCII characters without spaces"


def checked_topic(topic: str) -> str:
    """Validate a topic name and return it. Use this as a topic resolver's ``broker_rule``.

    Raises:
        ValueError: The name is invalid.
    """
    is_plain = topic.isascii() and topic.isprintable() and " " not in topic
    if not is_plain or not 0 < len(topic) <= _MAX_TOPIC_LENGTH:
        raise ValueError(f"{short_repr(topic)}: {_RULE}")
    if topic.startswith(KEY_PREFIX):
        raise ValueError(
            f"{short_repr(topic)}: the prefix {KEY_PREFIX} is reserved for this adapter"
        )
    if _LIKE_A_PARTITION.fullmatch(topic):
        raise ValueError(f"{short_repr(topic)}: the suffix ':<digits>' is reserved for partitions")
    return topic


def streams_of(topic: str, partitions: int) -> list[str]:
    """Return the keys of all streams of a topic."""
    return [_stream(topic, number, partitions) for number in range(partitions)]


def stream_of(topic: str, aggregate_id: str, partitions: int) -> str:
    """Return the key of the stream that an aggregate's events are in."""
    if partitions == 1:
        return topic
    return _stream(topic, zlib.crc32(aggregate_id.encode()) % partitions, partitions)


def topic_of(stream: str) -> str:
    """Return the topic that a stream belongs to."""
    return stream.rpartition(":")[0] if _LIKE_A_PARTITION.fullmatch(stream) else stream


def lease_key(group: str, stream: str) -> str:
    """Return the key of a group's lease on a stream."""
    return f"{KEY_PREFIX}{group}:owner:{stream}"


def _stream(topic: str, number: int, partitions: int) -> str:
    return topic if partitions == 1 else f"{topic}:{number}"
