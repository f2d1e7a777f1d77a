"""Compares a group's position with the entries that Redis still has. It changes nothing."""

import datetime as dt
from typing import Any

import attrs

from pragmatic_ddd.application.consumer.lost_position import CoveredSince, LostPositionError
from pragmatic_ddd.application.events.positions import GroupPositions, Unread
from pragmatic_ddd_redis.client import RedisConnections
from pragmatic_ddd_redis.config import NEWEST, RedisConfig
from pragmatic_ddd_redis.errors import CommandError, is_access_denied
from pragmatic_ddd_redis.lag import connected, group_state
from pragmatic_ddd_redis.lost_group import GroupCheck
from pragmatic_ddd_redis.topology import streams_of


@attrs.frozen
class RedisPositions(GroupPositions):
    """The positions of the configured group. Before 7.0, Redis does not count removed entries."""

    config: RedisConfig

    def unread(self, topic: str) -> Unread:
        if (group := self.config.consumer_group) is None:
            return Unread()
        with connected(self.config) as connections:
            streams = [
                _unread(connections, stream, group)
                for stream in streams_of(topic, self.config.partitions)
            ]
        return Unread(
            is_kept=all(stream.is_kept for stream in streams),
            expired=sum(stream.expired for stream in streams),
        )

    def has_older_backlog(self, topic: str, age: dt.timedelta) -> bool:
        if (group := self.config.consumer_group) is None:
            return False
        has_older = False
        with connected(self.config) as connections:
            execute: Any = connections.execute
            until_ms = int((int(execute("TIME")[0]) - age.total_seconds()) * 1000)
            for stream in streams_of(topic, self.config.partitions):
                state = group_state(connections, stream, group)
                if state is None and self.config.new_group_starts_at == NEWEST:
                    return False
                position = b"0-0" if state is None else state[b"last-delivered-id"]
                # Trimming deletes the oldest entries, so a remaining one protects the later ones.
                if execute("XRANGE", stream, b"(" + position, until_ms, "COUNT", 1):
                    has_older = True
                elif _has_lost_pending_entries(connections, stream, state or {}) or not (
                    execute("XRANGE", stream, "-", position, "COUNT", 1)
                    or _has_lost_only_read_entries(connections, stream, state or {})
                ):
                    return False
        return has_older

    def lost(self, topic: str, covered_since: CoveredSince) -> list[LostPositionError]:
        """Return the errors with which durable subscribers would wait."""
        group = self.config.consumer_group
        if group is None or self.config.new_group_starts_at == NEWEST:
            return []
        errors = []
        with connected(self.config) as connections:
            for stream in streams_of(topic, self.config.partitions):
                check = GroupCheck(
                    connections=connections,
                    topic=topic,
                    stream=stream,
                    group=group,
                    covered_since=covered_since,
                )
                try:
                    check.verify()
                except LostPositionError as error:
                    errors.append(error)
                except CommandError as error:  # an operator's account need not read the entries
                    if not is_access_denied(error):
                        raise
        return errors


def _unread(connections: RedisConnections, stream: str, group: str) -> Unread:
    execute: Any = connections.execute  # each command has its own type of reply
    try:
        fields = execute("XINFO", "STREAM", stream)
    except CommandError as error:  # the lag needs neither the stream nor this permission
        if "no such key" not in str(error) and not is_access_denied(error):
            raise
        return Unread()
    counts = dict(zip(fields[::2], fields[1::2], strict=True))
    state = group_state(connections, stream, group)
    if state is None or b"entries-added" not in counts:
        return Unread()
    removed = counts[b"entries-added"] - counts[b"length"]
    read = state[b"entries-read"]  # unknown from when a position is set until the next read
    if read is None or execute("XRANGE", stream, "-", state[b"last-delivered-id"], "COUNT", 1):
        return Unread(is_kept=not removed)
    return Unread(is_kept=not removed, expired=max(0, removed - read))


def _has_lost_pending_entries(
    connections: RedisConnections, stream: str, state: dict[bytes, Any]
) -> bool:
    """Redis counts those as read, although a worker that was killed may not have stored them."""
    if not state.get(b"pending"):
        return False
    execute: Any = connections.execute
    oldest = execute("XPENDING", stream, state[b"name"])[1]
    return oldest is not None and not execute("XRANGE", stream, oldest, oldest)


def _has_lost_only_read_entries(
    connections: RedisConnections, stream: str, state: dict[bytes, Any]
) -> bool:
    execute: Any = connections.execute
    try:
        fields = execute("XINFO", "STREAM", stream)
    except CommandError as error:
        if "no such key" not in str(error):
            raise
        return False  # the stream may have been deleted
    counts = dict(zip(fields[::2], fields[1::2], strict=True))
    read = state.get(b"entries-read") or 0
    return b"entries-added" in counts and counts[b"entries-added"] - counts[b"length"] <= read
