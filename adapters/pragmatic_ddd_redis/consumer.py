"""Consumes a group's streams, with one worker thread per stream.

A worker acquires the stream's lease, takes over its pending entries, and then reads, handles and
acknowledges entries in order. A failed entry is retried in place and finally dead-lettered. After
a connection or server error, which uses no attempt, the worker re-reads its pending entries.

Consumers announce themselves with heartbeats, and each assigns the streams round-robin over the
sorted consumer names. They may disagree briefly; the lease alone decides who may read a stream.
"""

import datetime as dt
import logging
import secrets
import threading
import time
import zlib
from collections.abc import Callable, Mapping, Sequence

import attrs

from pragmatic_ddd.application.events import (
    EventConsumption,
    Failure,
    ReceivedEvent,
    Redeliveries,
)
from pragmatic_ddd.application.events.retries import RetryingHandler
from pragmatic_ddd.application.health import ComponentHealth, consumer_health
from pragmatic_ddd_redis.client import Command, RedisConnections
from pragmatic_ddd_redis.dead_letters import DeadLetters
from pragmatic_ddd_redis.delayed_delivery import DelayedCopies
from pragmatic_ddd_redis.errors import CommandError, NoReplyError, NotSentError, describe
from pragmatic_ddd_redis.messages import StreamEntry
from pragmatic_ddd_redis.reader import Abandoned, StreamLease, StreamReader
from pragmatic_ddd_redis.scripts import JOIN
from pragmatic_ddd_redis.topology import KEY_PREFIX

_logger = logging.getLogger(__name__)

_SERVER_ERRORS = (NotSentError, NoReplyError, CommandError)
"""Errors that are caused by Redis, not by an entry."""

_MAX_WAIT = dt.timedelta(milliseconds=500)
_ERROR_BACKOFF_SECONDS = 0.2

_BEATS_PER_LEASE = 4
_MAX_INTERVAL_SECONDS = 1.0
_JOIN_SECONDS = 5.0


class AbandonedEntryError(Exception):
    """Several consumers stopped while handling this entry, so it may be crashing them."""


class _LeaseLostError(Exception):
    """A dead letter was not written, because another consumer owns the stream."""


def key_of(entry: StreamEntry) -> str:
    """Return the id under which an entry's attempts are counted."""
    return f"{entry.stream}/{entry.id.decode()}"


@attrs.define(eq=False, kw_only=True)
class StreamWorker:
    """Handles the entries of one stream in order, while this consumer holds its lease.

    Attributes:
        reader: Reads the stream.
        lease: The stream's lease.
        is_assigned: Returns whether the stream is currently assigned to this consumer.
        acquire_interval_seconds: The wait between attempts to acquire the lease.
        topic: The topic that the stream belongs to.
        consumption: Calls the subscribers.
        redeliveries: The attempt counts and backoff.
        dead_letters: Writes dead letters.
        delayed: Moves delayed copies back to the stream, if a delay is configured.
    """

    reader: StreamReader
    lease: StreamLease
    is_assigned: Callable[[], bool]
    acquire_interval_seconds: float
    topic: str
    consumption: EventConsumption
    redeliveries: Redeliveries
    dead_letters: DeadLetters
    delayed: DelayedCopies | None
    _has_taken_over: bool = attrs.field(default=False, init=False)  # since it has the lease
    _abandoned: Abandoned | None = attrs.field(default=None, init=False)
    _handled: set[bytes] = attrs.field(factory=set, init=False)  # and not acknowledged
    _is_failing: bool = attrs.field(default=False, init=False)
    _stopping: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)
    _thread: threading.Thread | None = attrs.field(default=None, init=False, repr=False)
    _retries: RetryingHandler[StreamEntry] = attrs.field(init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._retries = RetryingHandler(
            handle=self._handle,
            dead_letter=self._dead_letter,
            redeliveries=self.redeliveries,
            key=key_of,
            logger=_logger,
            group=self.group,
            transport_errors=_SERVER_ERRORS,
            dead_letter_errors=(CommandError,),
        )

    @property
    def stream(self) -> str:
        """The stream."""
        return self.reader.stream

    @property
    def group(self) -> str:
        """The consumer group."""
        return self.reader.group

    def check_health(self) -> ComponentHealth:
        """Return the state of the consumer, without a call to the broker."""
        return consumer_health(self._thread, is_reconnecting=self._is_failing)

    def start(self) -> None:
        """Start the worker thread."""
        self._thread = threading.Thread(
            target=self._work, name=f"redis-stream-{self.stream}", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Stop after the current entry."""
        self._stopping.set()

    def has_ended(self, within_seconds: float) -> bool:
        """Wait for the worker thread, and return whether it has ended."""
        if self._thread is None:
            return True
        self._thread.join(max(0.0, within_seconds))
        return not self._thread.is_alive()

    def _work(self) -> None:
        while not self._stopping.is_set():
            try:
                self._step()
                self._record_recovery()
            except _SERVER_ERRORS as error:
                self._record_error(error)
            except Exception:
                _logger.exception("group %s failed on %s; retrying", self.group, self.stream)
                self.reader.rewind()
        self._release()

    def _step(self) -> None:
        if not self.lease.is_held:
            self._acquire()
            return
        if not self.is_assigned():
            self._release()
            return
        if not self._has_taken_over:
            self._take_over()
        until_due = None if self.delayed is None else self.delayed.move_due(self.stream)
        entries = self.reader.read()
        if entries:
            self._handle_all(entries)
        elif entries is not None:
            self.reader.wait(_MAX_WAIT if until_due is None else min(_MAX_WAIT, until_due))

    def _acquire(self) -> None:
        if not self.is_assigned() or not self.lease.acquire():
            self._stopping.wait(self.acquire_interval_seconds)
            return
        self._has_taken_over = False

    def _take_over(self) -> None:
        self._abandoned = self.reader.take_over()
        self._has_taken_over = True
        _logger.info("group %s: this consumer now owns stream %s", self.group, self.stream)

    def _handle_all(self, entries: list[StreamEntry]) -> None:
        """Handle entries in order. If the worker must stop, the rest are read again later."""
        for entry in entries:
            if not self._may_continue() or not self._settle(entry):
                self.reader.rewind()
                return

    def _may_continue(self) -> bool:
        return self.lease.is_held and not self._stopping.is_set() and self.is_assigned()

    def _settle(self, entry: StreamEntry) -> bool:
        """Retry an entry until it is acknowledged. Return ``False`` if the worker must stop."""
        while entry.id not in self._handled:
            try:
                failure = self._retries.attempt(entry, is_last=bool(self._crashes(entry)))
            except _LeaseLostError:
                return False
            if failure is None and entry.id not in self._handled:
                return True  # writing the dead letter has acknowledged it
            if failure is not None and not self._wait_for_retry(failure):
                return False
        self.reader.acknowledge(entry)
        self._handled.discard(entry.id)
        return True

    def _handle(self, entry: StreamEntry, is_last: bool) -> None:  # noqa: FBT001  # a callback
        if entry.fields is None:
            _logger.error("%s was deleted before group %s handled it", entry, self.group)
        else:
            self.consumption.handle(
                entry.event_type,
                lambda: self._event(entry),
                key=key_of(entry),
                final=is_last,
                where=str(entry),
            )
        self._handled.add(entry.id)

    def _event(self, entry: StreamEntry) -> ReceivedEvent:
        if crashes := self._crashes(entry):
            raise AbandonedEntryError(
                f"possible poison message: {crashes} consumers in group {self.group} stopped "
                f"before acknowledging it"
            )
        return entry.event(self.topic)

    def _crashes(self, entry: StreamEntry) -> int:
        """Return how many consumers stopped on this entry if that exceeds the limit, else 0.

        One extra stop is allowed, because a consumer may have stopped before calling the handler.
        """
        if self._abandoned is None or self._abandoned.entry_id != entry.id:
            return 0
        crashes = self._abandoned.deliveries - 1
        return crashes if crashes > self.redeliveries.max_attempts else 0

    def _dead_letter(self, entry: StreamEntry, failure: Failure) -> None:
        if not self.dead_letters.send(entry, failure, self.lease):
            self.lease.mark_lost()
            raise _LeaseLostError

    def _wait_for_retry(self, failure: Failure) -> bool:
        """Wait for the backoff, and return whether the worker may continue."""
        if self._may_continue():
            self._stopping.wait(max(0.0, failure.not_before - time.monotonic()))
        return self._may_continue()

    def _release(self) -> None:
        try:
            self.lease.release()
        except (NotSentError, NoReplyError) as error:
            _logger.info(
                "could not release the lease on %s; it will expire: %s", self.stream, error
            )

    def _record_error(self, error: Exception) -> None:
        """Log the first error of an outage, then back off."""
        self.reader.rewind()
        if not self._is_failing:
            self._is_failing = True
            _logger.warning("group %s cannot read %s; retrying: %s", self.group, self.stream, error)
        self._stopping.wait(_ERROR_BACKOFF_SECONDS)

    def _record_recovery(self) -> None:
        if self._is_failing:
            self._is_failing = False
            _logger.info("group %s has resumed reading %s", self.group, self.stream)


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


@attrs.define(eq=False, kw_only=True)
class GroupConsumer:
    """One consumer of a group, with a worker for each stream that it could be assigned."""

    membership: GroupMembership
    workers: Sequence[StreamWorker]

    def check_health(self) -> ComponentHealth:
        """Return the state of the least healthy thread, without a call to the broker."""
        states = [self.membership.check_health(), *(one.check_health() for one in self.workers)]
        return min(states, key=lambda one: (one.is_live, one.is_ready))

    def start(self) -> None:
        """Join the group and start the workers."""
        self.membership.start()
        for worker in self.workers:
            worker.start()

    def close(self, *, within: dt.timedelta) -> bool:
        """Stop consuming, wait up to ``within`` for running handlers, and leave the group.

        Returns:
            Whether all handlers finished. Unfinished entries are redelivered when their stream's
            lease expires.
        """
        for worker in self.workers:
            worker.stop()
        until = time.monotonic() + within.total_seconds()
        running = [each for each in self.workers if not each.has_ended(until - time.monotonic())]
        self.membership.leave()
        for worker in running:
            _logger.error(
                "group %s: a handler is still running on %s; its event will be redelivered",
                worker.group,
                worker.stream,
            )
        return not running
