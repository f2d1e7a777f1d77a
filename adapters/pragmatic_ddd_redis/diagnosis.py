"""The checks of ``pragmatic-ddd doctor`` for Redis. They only read."""

import contextlib
from collections.abc import Collection, Iterator
from functools import partial
from typing import Any

from pragmatic_ddd.application.diagnosis import Finding, Severity, TopicFinding, problem_of
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_redis.client import RedisConnections
from pragmatic_ddd_redis.config import RedisConfig
from pragmatic_ddd_redis.durability import check_server, is_sentinel
from pragmatic_ddd_redis.errors import (
    CommandError,
    NoReplyError,
    NotReadyError,
    NotSentError,
    describe,
)
from pragmatic_ddd_redis.topology import streams_of

_error = partial(Finding, severity=Severity.ERROR)
_warning = partial(Finding, severity=Severity.WARNING)
_topic_error = partial(TopicFinding, severity=Severity.ERROR)
_topic_warning = partial(TopicFinding, severity=Severity.WARNING)


def diagnose(config: RedisConfig, topics: Collection[str]) -> list[Finding]:
    """Return the problems of the server and of the topics' streams."""
    with contextlib.closing(config.connections()) as connections:
        try:
            if _is_sentinel(connections):
                return list(_server(connections, config))
            return [
                *_server(connections, config),
                *_role(connections, config),
                *_keys(connections, config, topics),
                *_partitions(connections, config, topics),
                *_trimming(config),
                *_size_limit(connections, config),
            ]
        except NotReadyError as error:
            problem = f"cannot check Redis at {config.address}: {error}"
            fix = "wait until the server is ready; if it is a replica, set redis.url to the master"
            return [_error(check="broker", problem=problem, fix=fix)]
        except (NotSentError, NoReplyError, CommandError) as error:
            problem = f"cannot use Redis at {config.address}: {error}"
            fix = "start the server, or correct redis.url, redis.username and redis.password"
            return [_error(check="broker", problem=problem, fix=fix)]


def _server(connections: RedisConnections, config: RedisConfig) -> Iterator[Finding]:
    try:
        check_server(connections.exchange, config.durability)
    except ConfigurationError as error:
        fix = "use Redis 7.2 or later for synced, and ACL SETUSER <user> +info +waitaof"
        yield Finding.of("broker", problem_of(error, default_fix=fix))


def _is_sentinel(connections: RedisConnections) -> bool:
    (reply,) = connections.exchange([("INFO", "server")])
    return isinstance(reply, bytes) and is_sentinel(reply)


def _role(connections: RedisConnections, config: RedisConfig) -> Iterator[Finding]:
    (reply,) = connections.exchange([("INFO", "replication")])
    if isinstance(reply, bytes) and b"role:slave" in reply.splitlines():
        yield _error(
            check="broker",
            problem=f"Redis at {config.address} is a replica, so it cannot store events",
            fix="set redis.url to the master, or to a proxy or a host name that follows it",
        )


def _keys(
    connections: RedisConnections, config: RedisConfig, topics: Collection[str]
) -> Iterator[Finding]:
    """Find keys of another type. Missing streams are created automatically."""
    streams = {stream: topic for topic in topics for stream in streams_of(topic, config.partitions)}
    if config.consumer_group is not None:
        dead_letters = config.consumer_group + DEAD_LETTER_SUFFIX
        streams[dead_letters] = dead_letters
    replies = connections.exchange([("XLEN", stream) for stream in streams])
    for (stream, topic), reply in zip(streams.items(), replies, strict=True):
        if not isinstance(reply, Exception):
            continue
        if "WRONGTYPE" in str(reply):
            yield _topic_error(
                topic=topic,
                blocks_reading=True,
                problem=f"key {stream} is not a stream, so nothing can be added to it",
                fix="use another name; or, if no other program needs the value under that key, "
                f"run: redis-cli RENAMENX {stream} {stream}.old",
                reader_fix="check its name",
            )
        else:
            problem = f"cannot check stream {stream}: {describe(reply)}"
            fix = f"redis-cli ACL SETUSER <user> +xlen '~{stream}'"
            yield _topic_warning(topic=topic, problem=problem, fix=fix)


def _partitions(
    connections: RedisConnections, config: RedisConfig, topics: Collection[str]
) -> Iterator[Finding]:
    """Find streams that were written with another number of partitions."""
    count = config.partitions
    for topic in topics:
        others = [f"{topic}:0", f"{topic}:1"] if count == 1 else [topic, f"{topic}:{count}"]
        replies = connections.exchange([("XLEN", stream) for stream in others])
        for stream, length in zip(others, replies, strict=True):
            if isinstance(length, int) and length:
                yield _topic_warning(
                    topic=topic,
                    problem=f"stream {stream} has {length} entries, but is not read with "
                    f"redis.partitions = {count}",
                    fix=f"use the same redis.partitions in all publishers and consumers; if every "
                    f"group has handled these entries, delete them and the groups' positions "
                    f"with: redis-cli DEL {stream}",
                    reader_fix="set redis.partitions to the value of its publishers",
                )


def _trimming(config: RedisConfig) -> Iterator[Finding]:
    if config.max_length is not None:
        yield _warning(
            check="topics",
            problem=f"redis.max-length = {config.max_length} deletes events that a group has not "
            f"read yet",
            fix="unset redis.max-length if the stream has a consumer group: redis.trim-after "
            "deletes only the events that every group has acknowledged",
        )


def _size_limit(connections: RedisConnections, config: RedisConfig) -> Iterator[Finding]:
    for name in ("proto-max-bulk-len", "client-query-buffer-limit"):
        replies: list[Any] = connections.exchange([("CONFIG", "GET", name)])
        match replies[0]:  # managed services do not allow CONFIG
            case [_, limit] if int(limit) < config.largest_body_bytes:
                yield _error(
                    check="size-limits",
                    problem=f"the server's {name} is {int(limit)} bytes, but "
                    f"redis.largest-body-bytes allows {config.largest_body_bytes}",
                    fix=f"lower redis.largest-body-bytes, or run: redis-cli CONFIG SET {name} "
                    f"{2 * config.largest_body_bytes}",
                )
