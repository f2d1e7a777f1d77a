"""Assigns a group's streams to its consumers, and renews their leases.

Consumers announce themselves with heartbeats, and each assigns the streams round-robin over the
sorted consumer names. They may disagree briefly; the lease alone decides who may read a stream.
"""

import datetime as dt
import secrets
import threading
import zlib
from collections.abc import Mapping, Sequence

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.health import ComponentHealth, consumer_health
from pragmatic_ddd_redis.client import Command, RedisConnections
from pragmatic_ddd_redis.errors import NoReplyError, NotSentError, describe
from pragmatic_ddd_redis.reader import StreamLease
from pragmatic_ddd_redis.scripts import JOIN
from pragmatic_ddd_redis.topology import KEY_PREFIX

_logger = get_logger(__name__)

_BEATS_PER_LEASE = 4
_MAX_INTERVAL_SECONDS = 1.0
_JOIN_SECONDS = 5.0


@attrs.define(eq=False, kw_only=True)
class GroupMembership:
    """Sends this consumer's heartbeats and renews its leases in a background thread.

    Attributes:
        connections: The connection pool.
        group: The consumer group.
        topics: The consumed topics.
        leases: The leases to renew while they are held.
        duration: The time after which a consumer without heartbeats leaves the group.
    """

    connections: RedisConnections
    group: str
    topics: Sequence[str]
    leases: Sequence[StreamLease]
    duration: dt.timedelta
    _name: bytes = attrs.field(factory=lambda: secrets.token_hex(16).encode(), init=False)
    _members: Mapping[str, Sequence[bytes]] = attrs.field(factory=dict, init=False)
    _leaving: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)
    _thread: threading.Thread | None = attrs.field(default=None, init=False, repr=False)
    _is_failing: bool = attrs.field(default=False, init=False)

    @property
    def interval_seconds(self) -> float:
        """The heartbeat interval."""
        return min(self.duration.total_seconds() / _BEATS_PER_LEASE, _MAX_INTERVAL_SECONDS)

    def check_health(self) -> ComponentHealth:
        """Return the state of the consumer, without a call to the broker."""
        return consumer_health(self._thread, is_reconnecting=self._is_failing)

    def start(self) -> None:
        """Join the group."""
        self._heartbeat()
        self._thread = threading.Thread(
            target=self._run, name=f"redis-membership-{self.group}", daemon=True
        )
        self._thread.start()

    def leave(self) -> None:
        """Leave the group. Leases that are still held are left to expire."""
        self._leaving.set()
        if self._thread is not None:
            self._thread.join(_JOIN_SECONDS)
        commands: list[Command] = [("ZREM", self._key(topic), self._name) for topic in self.topics]
        try:
            self.connections.exchange(commands)
        except (NotSentError, NoReplyError) as error:
            _logger.info(
                "could not leave group %s; the membership will expire: %s", self.group, error
            )

    def has(self, topic: str, partition: int) -> bool:
        """Return whether the stream is assigned to this consumer, as of the last heartbeat."""
        members = self._members.get(topic, ())
        if self._name not in members:
            return False
        # The offset by topic keeps one consumer from getting every topic's first stream.
        index = (zlib.crc32(topic.encode()) + partition) % len(members)
        return members[index] == self._name

    def _run(self) -> None:
        while not self._leaving.wait(self.interval_seconds):
            self._heartbeat()

    def _heartbeat(self) -> None:
        try:
            self._send_heartbeat()
        except Exception:
            _logger.exception("group %s: the heartbeat failed", self.group)

    def _send_heartbeat(self) -> None:
        milliseconds = int(self.duration.total_seconds() * 1000)
        joining: list[Command] = [
            ("EVAL", JOIN, 1, self._key(topic), self._name, milliseconds) for topic in self.topics
        ]
        renewals = [(lease, lease.renewal()) for lease in self.leases]
        held = [(lease, renewal) for lease, renewal in renewals if renewal is not None]
        try:
            replies = self.connections.exchange(
                [*[renewal.command for _, renewal in held], *joining]
            )
        except (NotSentError, NoReplyError) as error:
            self._record_error(str(error))
            return
        for (lease, renewal), reply in zip(held, replies, strict=False):
            lease.renewed(renewal, reply)
        self._update_members(replies[len(held) :])

    def _update_members(self, replies: Sequence[object]) -> None:
        members: dict[str, Sequence[bytes]] = {}
        for topic, reply in zip(self.topics, replies, strict=True):
            if isinstance(reply, Exception):
                self._record_error(describe(reply))
                return
            members[topic] = sorted(reply) if isinstance(reply, list) else ()
        self._members = members
        if self._is_failing:
            self._is_failing = False
            _logger.info("group %s: heartbeats have resumed", self.group)

    def _record_error(self, reason: str) -> None:
        """Log the first error of an outage."""
        if not self._is_failing:
            self._is_failing = True
            _logger.warning(
                "group %s: the heartbeat failed; unless it recovers within %s, other consumers "
                "take over this consumer's streams: %s",
                self.group,
                self.duration,
                reason,
            )

    def _key(self, topic: str) -> str:
        return f"{KEY_PREFIX}{self.group}:members:{topic}"
