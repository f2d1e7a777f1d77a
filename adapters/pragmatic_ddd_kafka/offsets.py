"""Tracks the progress of each assigned partition, and commits its offset.

A synchronous commit blocks for as long as the broker is down. Commits are therefore asynchronous,
one at a time, except before partitions are revoked, when the coordinator has just responded.
"""

import logging
import time
from collections.abc import Iterable, Mapping, Sequence

import attrs
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.ports.positions import Cursor
from pragmatic_ddd_kafka.messages import PartitionId, ReceivedRecord

_logger = get_logger(__name__)

_INTERVAL_SECONDS = 1.0
_BACKOFF_SECONDS = 0.5
_SHUTDOWN_SECONDS = 5.0
_POLL_SECONDS = 0.05

# Normal during a rebalance. If the partitions turn out to be lost, that has its own warning.
_REBALANCING = frozenset({KafkaError.REBALANCE_IN_PROGRESS, KafkaError.ILLEGAL_GENERATION})


@attrs.define(eq=False)
class AssignedPartition:
    """A partition, from its assignment to its revocation. Each field has one writing thread.

    A partition that is assigned again gets a new instance, so a late acknowledgement from an
    earlier assignment is never committed.

    Attributes:
        id: The topic and partition number.
        cursor: Its position, if the database holds that. The committed offset is then a report.
        is_read: Whether its records are wanted. Otherwise it is paused until it is assigned again.
        end_offset: The offset at which the client last reached its end.
        handled: The last acknowledged record.
        committed: The last offset that the coordinator has confirmed.
        received_bytes: The total size of the received records.
        handled_bytes: The total size of the acknowledged records.
        is_paused: Whether fetching is paused.
    """

    id: PartitionId
    cursor: Cursor | None = None
    is_read: bool = True
    end_offset: int = 0
    handled: ReceivedRecord | None = None
    committed: int | None = None
    received_bytes: int = 0
    handled_bytes: int = 0
    is_paused: bool = False

    @property
    def next_offset(self) -> TopicPartition | None:
        """The offset to commit, if any is known."""
        if self.cursor is not None:
            return TopicPartition(*self.id, self.cursor.position.offset) if self.is_read else None
        if (last := self.handled) is None:
            return None
        # The leader epoch lets the next consumer detect log truncation after a leader change.
        return TopicPartition(*self.id, last.offset + 1, leader_epoch=last.leader_epoch)


@attrs.define(eq=False)
class OffsetCommitter:
    """Commits the handled records of the named consumer. Only its reader thread may use it."""

    name: str
    partitions: Mapping[PartitionId, AssignedPartition]
    _is_in_flight: bool = attrs.field(default=False, init=False)
    _not_before: float = attrs.field(default=0.0, init=False)
    _last: float = attrs.field(factory=time.monotonic, init=False)

    def commit_if_due(self, client: Consumer, *, is_idle: bool) -> None:
        """Start an asynchronous commit if the consumer is idle or a second has passed."""
        now = time.monotonic()
        is_due = is_idle or now - self._last >= _INTERVAL_SECONDS
        if self._is_in_flight or now < self._not_before or not is_due:
            return
        if offsets := _uncommitted(self.partitions.values()):
            self._is_in_flight, self._last = True, now
            try:
                client.commit(offsets=offsets, asynchronous=True)
            except KafkaException as error:
                self.on_commit(error.args[0], offsets)

    def on_commit(self, error: KafkaError | None, offsets: Sequence[TopicPartition]) -> None:
        """Record the result of an asynchronous commit. The client calls this during ``poll``."""
        self._is_in_flight = False
        for result in offsets:
            partition = self.partitions.get((result.topic, result.partition))
            if partition is not None and result.error is None and error is None:
                partition.committed = result.offset
        if cause := error or _first_error(offsets):
            self._not_before = time.monotonic() + _BACKOFF_SECONDS
            _logger.log(
                logging.DEBUG if cause.code() in _REBALANCING else logging.WARNING,
                "%s could not commit; the commit will be retried, or the records redelivered: %s",
                self.name,
                cause.str(),
            )

    def commit_revoked(self, client: Consumer, revoked: Iterable[AssignedPartition]) -> None:
        """Commit synchronously, before another consumer reads these partitions' offsets."""
        if not (offsets := _uncommitted(revoked)):
            return
        try:
            cause = _first_error(client.commit(offsets=offsets, asynchronous=False))
        except KafkaException as error:
            cause = error.args[0]
        if cause is not None:
            _logger.warning("%s could not commit before a rebalance: %s", self.name, cause.str())

    def commit_at_shutdown(self, client: Consumer) -> None:
        """Commit all handled records, in bounded time.

        Commits are rejected during a rebalance, which needs this consumer to keep polling.
        Records polled meanwhile are ignored and will be redelivered.
        """
        deadline = time.monotonic() + _SHUTDOWN_SECONDS
        while _uncommitted(self.partitions.values()):
            if time.monotonic() >= deadline:
                _logger.warning(
                    "%s stopped with uncommitted offsets; those records will be redelivered",
                    self.name,
                )
                return
            self.commit_if_due(client, is_idle=True)
            client.poll(_POLL_SECONDS)


def _uncommitted(partitions: Iterable[AssignedPartition]) -> list[TopicPartition]:
    return [
        found
        for partition in partitions
        if (found := partition.next_offset) is not None and found.offset != partition.committed
    ]


def _first_error(offsets: Iterable[TopicPartition]) -> KafkaError | None:
    return next((result.error for result in offsets if result.error is not None), None)
