"""What ``pragmatic-ddd doctor`` says about the memory of Redis, and about streams that only grow.

The checks only read. They omit what the account may not read, because that works for a service.
"""

import contextlib
import datetime as dt
import re
from collections.abc import Collection, Iterator
from typing import Any, Literal

from pragmatic_ddd.application.diagnosis import Note, Problem, warning
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd_redis.client import RedisConnections
from pragmatic_ddd_redis.config import RedisConfig
from pragmatic_ddd_redis.errors import CommandError, NoReplyError, NotSentError
from pragmatic_ddd_redis.topology import streams_of

_NEARLY_FULL = 0.9
# The consumers' own leases also expire, so a few such keys are not a cache.
_MIN_CACHE_KEYS = 1000
_EXPIRING_KEYS = re.compile(rb"\bexpires=(\d+)")


def memory_problems(config: RedisConfig) -> Iterator[Problem]:
    """Report a server whose memory is nearly full."""
    with _optional_commands(config) as connections:
        reply: Any = connections.execute("INFO", "memory")
        fields = dict(line.split(b":", 1) for line in reply.splitlines() if b":" in line)
        limit = int(fields.get(b"maxmemory", 0))
        # Redis does not count the buffers of its replicas and of its log against the limit.
        used = int(fields.get(b"used_memory", 0)) - int(fields.get(b"mem_not_counted_for_evict", 0))
        if not limit or used < _NEARLY_FULL * limit:
            return
        # A server that also holds a cache is always full, and evicts keys to accept events.
        policy = fields.get(b"maxmemory_policy", b"noeviction")
        evicts = policy != b"noeviction"
        if policy.startswith(b"volatile-"):  # it evicts only keys with a time to live
            evicts = _holds_cache(connections)
        yield (Note if evicts else warning)(
            f"Redis at {config.address} uses {used / limit:.0%} of its maxmemory, and accepts no "
            f"events once it is full{' and has no key left to evict' if evicts else ''}",
            "raise maxmemory, or lower redis.trim-after in the services that publish",
        )


def trimming_notes(config: RedisConfig, own_topics: Collection[str]) -> Iterator[Note]:
    """Note the streams that the service does not trim; for each topic, only the first."""
    if config.max_length is not None:
        return
    with _optional_commands(config) as connections:
        for topic in own_topics:
            if topic.endswith(DEAD_LETTER_SUFFIX):
                continue
            streams = streams_of(topic, config.partitions)
            notes = (_trimming_note(connections, stream, config.trim_after) for stream in streams)
            with contextlib.suppress(CommandError):  # the other topics may be readable
                if note := next(filter(None, notes), None):
                    yield note


@contextlib.contextmanager
def _optional_commands(config: RedisConfig) -> Iterator[RedisConnections]:
    with (
        contextlib.closing(config.connections()) as connections,
        contextlib.suppress(NotSentError, NoReplyError, CommandError),  # ``diagnose`` reports them
    ):
        yield connections


def _holds_cache(connections: RedisConnections) -> bool:
    reply: Any = connections.execute("INFO", "keyspace")
    return sum(map(int, _EXPIRING_KEYS.findall(reply))) >= _MIN_CACHE_KEYS


def _trimming_note(
    connections: RedisConnections, stream: str, age: dt.timedelta | Literal[False]
) -> Note | None:
    execute: Any = connections.execute
    if not (length := execute("XLEN", stream)):
        return None
    subject = f"stream {stream}, whose length is {length}"
    if age is False:
        return Note(
            f"this service does not trim {subject}, so it can fill the memory of Redis",
            "remove redis.trim-after = off, unless another program trims it",
        )
    if not (groups := execute("XINFO", "GROUPS", stream)):
        return Note(
            f"redis.trim-after does not trim {subject}, because it has no consumer group",
            "start its consumer; if no service needs the old entries, set redis.max-length",
        )
    cutoff_milliseconds = (int(execute("TIME")[0]) - age.total_seconds()) * 1000
    for fields in groups:
        group = dict(zip(fields[::2], fields[1::2], strict=True))
        oldest = execute("XPENDING", stream, group[b"name"], "-", "+", 1) or execute(
            "XRANGE", stream, b"(" + group[b"last-delivered-id"], "+", "COUNT", 1
        )
        if oldest and int(oldest[0][0].partition(b"-")[0]) < cutoff_milliseconds:
            return Note(
                f"group {group[b'name'].decode(errors='replace')} has not acknowledged entries "
                f"older than redis.trim-after, which stops the trimming of {subject}",
                "start that group's consumer; if its owner has retired it, remove it with "
                "XGROUP DESTROY",
            )
    return None
