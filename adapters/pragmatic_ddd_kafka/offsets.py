"""Tracks the progress of each partition and commits its offset.

A synchronous commit blocks for as long as the broker is down. Commits are therefore asynchronous,
one at a time, except before partitions are revoked, when the coordinator has just responded.
All times are on the monotonic clock.
"""

import logging
import time
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence

import attrs
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from pragmatic_ddd_kafka.messages import PartitionId, Position, ReceivedRecord

_logger = logging.getLogger(__name__)

Positions = Mapping[PartitionId, Position]

_NO_OFFSET = KafkaError._NO_OFFSET  # noqa: SLF001 - a public constant
_INTERVAL_SECONDS = 1.0
_ERROR_BACKOFF_SECONDS = 1.0
_SHUTDOWN_BACKOFF_SECONDS = 0.2
_COMMIT_TIMEOUT_SECONDS = 2.0
_REBALANCE_BOUND_SECONDS = 5.0
_POLL_SECONDS = 0.05


@attrs.define(eq=False)
class _Held:
    """The waiting records of a partition, oldest first, and when the first is due."""

    records: deque[ReceivedRecord]
    until: float
    has_waited: bool


@attrs.define(eq=False)
class PartitionProgress:
    """The handled and the waiting records of one consumer. Not thread-safe."""

    _done: dict[PartitionId, Position] = attrs.field(factory=dict, init=False)
    _held: dict[PartitionId, _Held] = attrs.field(factory=dict, init=False)

    @property
    def has_done(self) -> bool:
        """Whether there are positions to commit."""
        return bool(self._done)

    def done(self, record: ReceivedRecord) -> None:
        """Mark a record and all its predecessors as ready to commit."""
        self._done[record.partition_id] = record.next_position

    def take_done(
        self, partition_ids: Collection[PartitionId] | None = None
    ) -> dict[PartitionId, Position]:
        """Remove and return the positions to commit, for these partitions or for all."""
        wanted = list(self._done) if partition_ids is None else partition_ids
        return {
            partition_id: self._done.pop(partition_id)
            for partition_id in wanted
            if partition_id in self._done
        }

    def restore(self, positions: Positions) -> None:
        """Restore the positions of a failed commit, unless newer ones exist."""
        for partition_id, position in positions.items():
            self._done.setdefault(partition_id, position)

    def hold(self, record: ReceivedRecord, until: float) -> None:
        """Make a record and its successors wait until the given time."""
        held = self._held.get(record.partition_id)
        if held is None:
            self._held[record.partition_id] = _Held(deque([record]), until, has_waited=True)
        else:
            held.until, held.has_waited = until, True

    def queue_up(self, record: ReceivedRecord) -> bool:
        """Queue a record if its partition is held, and return whether it was queued."""
        held = self._held.get(record.partition_id)
        if held is None:
            return False
        held.records.append(record)
        return True

    def defer(self, record: ReceivedRecord, now: float) -> None:
        """Queue a record behind those of other partitions that are already due."""
        self._held[record.partition_id] = _Held(deque([record]), now, has_waited=False)

    def next_due(self) -> float | None:
        """Return when the next held record is due, or ``None`` if there is none."""
        return min((held.until for held in self._held.values()), default=None)

    def due(self, now: float) -> ReceivedRecord | None:
        """Return the held record that is most overdue, if any."""
        held = min(self._held.values(), key=lambda held: held.until, default=None)
        return held.records[0] if held is not None and held.until <= now else None

    def has_waited(self, record: ReceivedRecord) -> bool:
        """Return whether a held record has had its delay or backoff, and was not just queued."""
        return self._held[record.partition_id].has_waited

    def advance(self, record: ReceivedRecord, now: float) -> bool:
        """Finish a held record, and return whether its partition has more held records.

        The next one is due immediately, after those that are already due.
        """
        self.done(record)
        held = self._held[record.partition_id]
        held.records.popleft()
        held.until, held.has_waited = now, False
        if not held.records:
            del self._held[record.partition_id]
        return bool(held.records)

    def forget(self, partition_ids: Iterable[PartitionId]) -> list[ReceivedRecord]:
        """Drop the state of reassigned partitions, and return their held records."""
        dropped: list[ReceivedRecord] = []
        for partition_id in partition_ids:
            self._done.pop(partition_id, None)
            held = self._held.pop(partition_id, None)
            if held is not None:
                dropped += held.records
        return dropped


@attrs.define(eq=False)
class OffsetCommits:
    """Commits the progress of the named consumer."""

    name: str
    progress: PartitionProgress
    _in_flight: dict[PartitionId, Position] | None = attrs.field(default=None, init=False)
    _is_finishing: bool = attrs.field(default=False, init=False)
    _not_before: float = attrs.field(default=0.0, init=False)
    _last: float = attrs.field(factory=time.monotonic, init=False)

    @property
    def can_begin(self) -> bool:
        """Whether there are positions to commit, with no commit in flight and no backoff."""
        if self._in_flight is not None or not self.progress.has_done:
            return False
        return time.monotonic() >= self._not_before

    def begin(self, client: Consumer, *, is_idle: bool) -> None:
        """Start an asynchronous commit if the consumer is idle or a second has passed."""
        if not self.can_begin:
            return
        if is_idle or time.monotonic() - self._last >= _INTERVAL_SECONDS:
            self._begin(client)

    def on_commit(self, error: KafkaError | None, partitions: Sequence[TopicPartition]) -> None:
        """Record the result of a commit. The client calls this during ``poll``."""
        if self._is_finishing:  # a synchronous commit returns its own result
            return
        positions, self._in_flight = self._in_flight or {}, None
        rejected = _rejected(partitions)
        if error is not None and error.code() != _NO_OFFSET and not rejected:
            rejected = dict.fromkeys(positions, error.str())
        if rejected:
            self._record_rejection(
                {
                    partition_id: positions[partition_id]
                    for partition_id in rejected
                    if partition_id in positions
                }
            )
            _logger.warning(
                "%s could not commit %s; the commit will be retried, or the records redelivered",
                self.name,
                "; ".join(
                    f"{partition_id[0]}/{partition_id[1]}: {why}"
                    for partition_id, why in rejected.items()
                ),
            )

    def finish(self, client: Consumer, partition_ids: Collection[PartitionId]) -> None:
        """Commit these partitions synchronously."""
        positions = self.progress.take_done(partition_ids)
        in_flight = self._in_flight or {}
        positions = {
            partition_id: in_flight[partition_id]
            for partition_id in partition_ids
            if partition_id in in_flight
        } | positions
        if not positions:
            return
        self._is_finishing = True
        try:
            results = client.commit(offsets=_partitions(positions), asynchronous=False)
            rejected = _rejected(results)
        except KafkaException as error:
            rejected = dict.fromkeys(positions, error.args[0].str())
        finally:
            self._is_finishing = False
        if rejected:
            _logger.warning("%s could not commit before a rebalance: %s", self.name, rejected)

    def forget(self, partition_ids: Iterable[PartitionId]) -> None:
        """Stop retrying commits for reassigned partitions."""
        for partition_id in partition_ids:
            if self._in_flight is not None:
                self._in_flight.pop(partition_id, None)

    def finish_in_time(self, client: Consumer) -> None:
        """Commit all positions at shutdown, in bounded time.

        Commits are rejected during a rebalance, which needs this consumer to keep polling.
        Records polled meanwhile are ignored and will be redelivered.
        """
        begun = time.monotonic()
        self._wait(client, begun + _COMMIT_TIMEOUT_SECONDS)
        while self.progress.has_done and time.monotonic() < begun + _REBALANCE_BOUND_SECONDS:
            if self._in_flight is not None:  # the broker is not responding
                break
            self._begin(client)
            self._wait(client, time.monotonic() + _COMMIT_TIMEOUT_SECONDS)
            self._back_off(client, time.monotonic() + _SHUTDOWN_BACKOFF_SECONDS)
        if self.progress.has_done or self._in_flight is not None:
            _logger.warning(
                "%s stopped with uncommitted offsets; those records will be redelivered", self.name
            )

    def _begin(self, client: Consumer) -> None:
        positions = self.progress.take_done()
        self._in_flight = positions
        self._last = time.monotonic()
        try:
            client.commit(offsets=_partitions(positions), asynchronous=True)
        except KafkaException as error:
            self._in_flight = None
            self._record_rejection(positions)
            _logger.warning("%s could not commit: %s", self.name, error.args[0].str())

    def _record_rejection(self, positions: Positions) -> None:
        self.progress.restore(positions)
        self._not_before = time.monotonic() + _ERROR_BACKOFF_SECONDS

    def _wait(self, client: Consumer, deadline: float) -> None:
        while self._in_flight is not None and time.monotonic() < deadline:
            client.poll(_POLL_SECONDS)

    def _back_off(self, client: Consumer, until: float) -> None:
        """Poll during the backoff after a rejected commit."""
        while self.progress.has_done and time.monotonic() < until:
            client.poll(_POLL_SECONDS)


def _rejected(partitions: Sequence[TopicPartition]) -> dict[PartitionId, str]:
    """Return the error of each partition that was not committed."""
    return {
        (each.topic, each.partition): each.error.str()
        for each in partitions
        if each.error is not None and each.error.code() != _NO_OFFSET
    }


def _partitions(positions: Positions) -> list[TopicPartition]:
    return [
        TopicPartition(*partition_id, position.offset, leader_epoch=position.leader_epoch)
        for partition_id, position in positions.items()
    ]
